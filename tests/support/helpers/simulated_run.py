"""A training run on a simulated clock and network, which drives the real decision code.

The `Driver`, its timer and tuner, and the phases of `Trial` are real. The simulation replaces the
other workers, the safety checks of the script, and the observation before low-rank gradients.
"""

import inspect
import random
from dataclasses import dataclass, replace
from statistics import fmean
from types import SimpleNamespace
from unittest.mock import Mock

import torch

from arignote.drop_in import driver as drivers
from arignote.drop_in.auto import trial
from arignote.drop_in.qsgd import report, timer
from arignote.drop_in.qsgd.choice import BitWidthTuner
from arignote.drop_in.qsgd.step import MeasuredLink
from arignote.recorder.phases import HostClock
from arignote.rules.trickle import cost as trickle_cost

TRICKLE = "trickle"
STEPS = {32: 1, 8: 1, 4: 1, TRICKLE: 1.028, 2: 1.03, 1: 1.06, 0.5: 1.2}
"""The steps that each rule needs for the same loss on two hosts."""
_BUCKETS = 12


@dataclass(frozen=True)
class Job:
    """The GPT of the bandwidth benchmark. Fractions refer to the compute time of a step."""

    mbit: float
    seconds: float = 0.2
    parameters: float = 1.83e6
    round_trip: float = 0.0005
    jitter: float = 0.0
    coding: float = 0.06
    factoring: float = 0.25
    update: float = 0.03
    last_bucket: float = 1 / _BUCKETS
    script_bytes: float = 0.0
    is_gpu: bool = False
    """A GPU encodes on a side stream, and compiles each bit width for 1.5 s on its first use."""
    pause: float = 0.0
    """Extra seconds before the forward pass."""
    outage: float = 0.0

    def bytes_at(self, bits):
        return self.parameters * (bits + 0.25 * (bits in (4, 8))) / 8

    def events(self, bits, chance):
        """Yield the (computing, coding, waiting) seconds before and in each bucket's hook."""
        rate, compute = self.mbit / 8e-6, self.seconds * max(chance.gauss(1, self.jitter), 0.2)
        coding = self.factoring * (0.6 + 0.2 * bits) if bits < 4 else self.coding * (bits < 32)
        coding *= self.seconds / _BUCKETS
        backlog = self.outage
        for bucket in range(_BUCKETS):
            is_last = bucket == _BUCKETS - 1
            computing = 0.6 * compute / _BUCKETS
            if bucket == 0:
                computing += 0.4 * compute + self.pause + self.script_bytes / rate
            else:
                backlog = max(backlog - computing - coding, 0)
            share = self.last_bucket if is_last else (1 - self.last_bucket) / (_BUCKETS - 1)
            backlog += share * self.bytes_at(bits) / rate
            wait = (backlog + self.round_trip / 2) * is_last
            yield (computing + coding, 0, wait) if self.is_gpu else (computing, coding, wait)

    def cost(self, rule):
        """Return the mean step time of a fixed rule, times the steps that it needs."""
        if rule == TRICKLE:
            return self.seconds * (1 + self.update) * STEPS[rule]
        chance = random.Random(0)
        return fmean(sum(map(sum, self.events(rule, chance))) for _ in range(100)) * STEPS[rule]


class Run:
    """Simulates a run under `auto`, or under `qsgd` if `is_auto` is false.

    Attributes:
        rules: the bit width, or `TRICKLE`, of each step so far.
        obstacle: what the safety checks find in the steps that they watch.
        watched: the numbers of those steps.
    """

    def __init__(self, monkeypatch, job, seed=0, *, is_auto=True, obstacle="", low=(2, 1, 0.5)):
        self.job, self.obstacle, self.rules, self.watched, self.said = job, obstacle, [], [], []
        self.is_disturbed, self.reported_steps = False, None
        self._chance, self._low = random.Random(seed), low
        self._now = self._script_bytes = 0.0
        self._observed = 0
        self._replace_the_world(monkeypatch, is_auto)
        self.choice = BitWidthTuner(None, self._measure, 2 * is_auto)
        route, cpu = Mock(hosts=2), torch.device("cpu")
        self.driver = drivers.Driver("Net", route, cpu, self.choice, lambda _: None, prints=True)
        model = Mock(is_deepspeed=False, unreported_passes=1, new_watch=self._new_watch)
        model.configure_mock(**{"obstacle.return_value": "", "extra_seconds.return_value": 0.0})
        model.script_parameters = list
        self.driver.start_trial(model)

    def _replace_the_world(self, monkeypatch, is_auto):
        peers = [SimpleNamespace(host=host) for host in "ab"]
        workers = SimpleNamespace(host_count=2, peers=peers, split=Mock())
        here = SimpleNamespace(
            groups=SimpleNamespace(workers=workers), attachments=[], last_words=[]
        )
        for owner, name, value in (
            (trial.rule_names, "running_rule", lambda: "auto" if is_auto else "qsgd"),
            (trial, "process", lambda: here),
            (trial, "gather", lambda own, _: [own, own]),
            (trial, "Notes", Mock()),
            (trial, "_watch_steps", lambda: None),
            (trial.collectives, "observer", None),
            (trial.Trial, "_call_roll", lambda _: True),
            (trial.Trial, "_lack_of_room", lambda *_, **__: ""),
            (trial.Trial, "_last_obstacle", lambda *_: ""),
            (trial.Trial, "_hand_over", lambda _, steps: setattr(self, "reported_steps", steps)),
            (trickle_cost, "pass_seconds", lambda *_: self.job.update * self.job.seconds),
            (drivers.dist, "get_process_group_ranks", lambda _: [0]),
            (drivers.traffic, "script_bytes", lambda: self._script_bytes),
            (report, "say", self.said.append),
            (timer, "HostClock", lambda: HostClock(lambda: self._now)),
            (timer.Timer, "agree", inspect.unwrap(timer.Timer.agree)),
            (timer.FileTraffic, "has_disturbed", lambda _: self.is_disturbed),
        ):
            monkeypatch.setattr(owner, name, value)

    def _new_watch(self):
        watch = SimpleNamespace(ids=set(), parameters=[], has_seen_enough=False, steps=0)
        watch.is_step_complete, watch.has_evaluated_after_each_step = True, False
        watch.obstacle, watch.learning_rate = lambda: self.obstacle, lambda: 1.0
        watch.last_obstacle = watch.obstacle

        def on_pass():
            self.watched.append(len(self.rules))
            watch.steps += 1
            watch.has_seen_enough = watch.steps >= 2

        watch.on_pass = on_pass
        return watch

    def _measure(self):
        # A short measurement profits from the bursts that a rate limiter allows.
        rate = self.job.mbit / 8e-6 * self._chance.uniform(0.95, 1.3)
        return MeasuredLink(rate, self.job.round_trip)

    def train(self, steps, **changes):
        """Take steps with temporary changes to the job, and return the rule of the last step."""
        usual, self.job = self.job, replace(self.job, **changes)
        for _ in range(steps):
            if self.reported_steps is None:
                self._step()
            else:
                self.rules.append(TRICKLE)
        self.job = usual
        return self.rules[-1]

    def _step(self):
        driver, choice, job = self.driver, self.choice, self.job
        if self.rules:
            driver.timer.end_pass(job.bytes_at(self.rules[-1]))
            driver.choose()
        self._observed += choice.is_waiting
        if self._observed == 5 and choice.is_waiting:
            choice.offer({bits: job.bytes_at(bits) / job.bytes_at(4) for bits in self._low})
            driver.timer.forget()
        compiling = 1.5 * (job.is_gpu and choice.bits not in self.rules)
        for computing, coding, wait in job.events(choice.bits, self._chance):
            self._now += computing
            with driver.timer.waiting():
                if coding:
                    with driver.timer.coding():
                        self._now += coding
                self._now, compiling = self._now + wait + compiling, 0
        self.rules.append(choice.bits)
        self._script_bytes += job.script_bytes
        if driver.trial in trial.open_trials:
            driver.trial.after_step()
        elif driver.trial is not None:
            driver.trial.has_stepped = True

    def close(self):
        """Keep the trial from watching the optimizers of later tests."""
        if self.driver.trial is not None:
            self.driver.trial.close()
