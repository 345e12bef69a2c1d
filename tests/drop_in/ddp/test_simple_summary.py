"""The summary of a run on several hosts without `qsgd` or `trickle`."""

from types import SimpleNamespace

import pytest

from arignote.base.errors import LostWorkerError
from arignote.drop_in.speedup import simple_summary as module
from arignote.recorder.phases import HostClock, Recorder
from arignote.session.process import Process


class Optimizer:
    def __init__(self):
        self.param_groups = [{"params": [object()]}]


@pytest.fixture
def run(monkeypatch):
    run = SimpleNamespace(lines=[], now=0.0, sent=0, requests=0, has_gate=True, has_group=True)
    run.summary, optimizers = module.SimpleSummary(), (Optimizer(), Optimizer())
    recorder = Recorder(HostClock(lambda: run.now))

    def ask(_):
        run.requests += 1
        if run.sent is None:
            raise LostWorkerError("the gate has exited")
        return run.sent, []

    def steps(count, busy=0.3, wait=0.1, size=2000):
        for _ in range(count):
            for phase, seconds in ("calc", busy), ("comm", wait):
                run.now += seconds
                recorder.end(phase)
            run.sent = None if size is None else run.sent + size
            recorder.sent(1000)
            for optimizer in optimizers:
                run.summary.after_step(optimizer)

    def use_rule(hosts):
        workers = SimpleNamespace(peers=[SimpleNamespace(host=host) for host in hosts])
        run.summary.add_session("bsp", recorder, workers)

    def end():
        run.summary.at_end()
        return run.lines

    monkeypatch.setenv("ARIGNOTE_STARTED", "1")
    monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: run.now))
    monkeypatch.setattr(module, "say", run.lines.append)
    monkeypatch.setattr(module, "has_gate", lambda: run.has_gate)
    monkeypatch.setattr(module, "_has_group", lambda: run.has_group)
    monkeypatch.setattr(module.client, "ask", ask)
    monkeypatch.setattr(module.of_process, "has_failed", False)
    run.steps, run.use_rule, run.end = steps, use_rule, end
    return run


def test_without_a_rule_it_leaves_out_the_first_step_and_what_follows_the_last(run):
    run.steps(1, busy=60, size=10**9)
    run.steps(20, size=2 * 10**6)
    run.now, run.sent = run.now + 60, run.sent + 10**9
    assert run.end() == [
        "training ended with no rule. A step took 400 ms on average. The first host sent 2.0 MB "
        "per step, or 40.0 Mbit/s. If that is close to the bandwidth of your network, one machine "
        "may be faster. Arignote can estimate the speedup only with a rule, such as --rule auto."
    ]


@pytest.mark.parametrize(
    ("hosts", "wait", "words"),
    [
        ("ab", 0.1, "on 2 hosts is at most 1.5x compared with this host alone"),
        ("abbc", 0.1, "on 3 hosts is at most 3.0x compared"),
        ("aab", 0.3, "0.75x, so training on this machine alone is probably as fast or faster. W"),
        ("a" * 12 + "b", 0.0, "add more or faster workers"),
    ],
)
def test_a_rule_adds_the_waiting_time_and_the_speedup(run, hosts, wait, words):
    run.use_rule(hosts)
    run.steps(1, wait=60)
    run.steps(20, wait=wait)
    summary, estimate = run.end()
    assert summary.startswith("training ended with bsp. ") and words in estimate
    assert f"worker 0 spent {wait / (0.3 + wait):.0%} on communication" in summary


@pytest.mark.parametrize(("hosts", "sent"), [("ab", "1 kB"), ("aab", ""), ("", "")])
def test_without_a_gate_the_bytes_are_given_only_if_all_of_them_cross_the_network(run, hosts, sent):
    run.has_gate = False
    if hosts:
        run.use_rule(hosts)
    run.steps(5)
    assert run.end()[0].partition("host sent ")[2].partition(" per")[0] == sent


@pytest.mark.parametrize(("status", "lines"), [(None, 2), (0, 2), (1, 0), ("the loss is NaN", 0)])
def test_a_script_that_exits_with_an_error_gets_no_summary(run, status, lines):
    run.use_rule("ab")
    run.steps(5)
    with pytest.raises(SystemExit):
        Process._exit(SimpleNamespace(), status)
    assert len(run.end()) == lines


def test_a_lost_gate_does_not_stop_the_script(run):
    run.steps(1)
    run.steps(1, size=None)
    assert "sent" not in run.end()[0]


def test_short_steps_rarely_ask_the_gate(run):
    run.steps(10_000, busy=0.002, wait=0)
    assert run.requests < 100


def test_a_short_run_is_not_judged_by_its_second_step(run):
    run.steps(2, busy=0.001, wait=0)
    run.steps(80, busy=0.01, wait=0)
    assert "took 10 ms on average" in run.end()[0]


@pytest.mark.parametrize(("shares", "gain"), [("1,3", "3.0x"), ("2,1", "1.1")])
def test_the_speedup_follows_the_first_hosts_share(run, monkeypatch, shares, gain):
    monkeypatch.setenv("ARIGNOTE_SHARES", shares)
    run.use_rule("ab")
    run.steps(5)
    assert f"at most {gain}" in run.end()[1]


@pytest.mark.parametrize("stage", [2, 3])
def test_a_step_counts_once_if_deepspeed_updates_the_weights_in_parts(run, stage):
    optimizer, (one, two) = Optimizer(), ({"params": [object()]} for _ in range(2))
    empty = {"params": []}
    for _ in range(5):
        run.now += 2
        for groups in ([one], [two]) if stage == 2 else ([one, empty], [empty, two]):
            optimizer.param_groups = groups
            run.summary.after_step(optimizer)
    assert "A step took 2,000 ms" in run.end()[0]


@pytest.mark.parametrize(("steps", "has_group"), [(0, True), (1, True), (9, False)])
def test_a_script_that_has_not_trained_together_gets_no_summary(run, steps, has_group):
    run.has_group = has_group
    run.steps(steps)
    assert run.end() == []
