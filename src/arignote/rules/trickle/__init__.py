"""Trickle: every worker steps alone, and sends as much of its steps as the link carries meanwhile.

In step t, the optimizer of worker i adds d_i - w(t) x_i to its weights, and the script adds e_i.
With means over the workers j, the rule then computes

    u_i     <- u_i + e_i - w(t) x_i + w(t - D) z
    u_i     <- u_i + s d_i - clip(k u_i, -4 |d_i|, 4 |d_i|)
    q_i(t)  <- c Q(u_i)                       sent to all, while the next steps compute
    u_i     <- u_i - q_i(t)
    z       <- z - w(t - D) z + mean_j q_j(t - D)
    x_i     <- z + u_i + q_i(t - D + 1) + ... + q_i(t)

    x_i  a worker's weights                                           replica.parameters
    z    the common weights, bitwise identical on all workers
    u_i  the residual of the error feedback; it is not stored, because x_i and z give it
    w    the rate of weight decay, for each tensor (`weight_decay.py`); z uses the workers' mean
    Q    the largest of every G elements, quantized (`code.py`)       options.one_in
    D    the steps that a message is in flight (`amount.py`)          options.delay
    r    mean_j |d_j|^2 / |mean_j d_j|^2: 1 if the n steps are equal, and at most n
    s    the stretch: sqrt(r) for optimizers like Adam and Muon, and 1 for SGD
    k    the fading: 0.4 / sqrt(G) * min(1, 2 a)^2, with the disagreement a = (r - 1) / (n - 1)
    c    the overshoot: 2 - 2 / sqrt(G), at least 1; an element that has grown will grow on

The steps of Adam have about the same length for any batch. The mean of the workers' steps is
shorter, by up to sqrt(n) if they are all noise, and s gives it that length back. r is estimated
from a few elements in the messages of step t - D.

If the steps disagree, what stays unsent for long is mostly one worker's noise. It fades, which
keeps the workers close to z with any learning rate. What they agree on does not fade:

- With equal steps, s = 1 and k = 0, so each x_i moves exactly as it would in one process.
- An element that only the script sets has d_i = 0, so it is neither stretched nor fades.
- Weight decay shrinks z as well as x_i, so it does not collect in u_i.

The mean weighs the workers alike, whatever their batches. The first steps are timed in order to
choose G and D; they have G = 127, D = 1, s = c = 1 and k = 0. That is so with fixed options too,
which therefore reproduce a run that has chosen them, bit for bit.

The error feedback follows Stich et al., arXiv 1809.07599, and its decay SparseLoCo (arXiv
2508.15706). The late mean is that of Overlap-Local-SGD (Wang et al., arXiv 2002.09539).
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from pydantic import Field

from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.exchange.base import size_text
from arignote.rules import replaced
from arignote.rules.base import RuleOptions, StepInput, StepResult
from arignote.rules.consensus import restored
from arignote.rules.periodic import Lockstep
from arignote.rules.replaced import Part
from arignote.rules.trickle import amount
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.code import MOST_HEIGHT, Code, Factors, Slots, Vectors, step_of
from arignote.rules.trickle.post import (
    HEADER_BYTES,
    RATE_BYTES,
    SAMPLE_ELEMENTS,
    Flags,
    Flight,
    Post,
)
from arignote.rules.trickle.weight_decay import decay_rates

if TYPE_CHECKING:
    from arignote.config.settings import Settings
    from arignote.replica.base import Replica

TRIAL_STEPS = 3
_TRIAL = Amount(one_in=127, delay=1)
_SEGMENT_ELEMENTS = 1 << 20
"""Tensors that are shorter than this are encoded together, which saves calls."""

_TOO_LITTLE = (
    " · that is so little that the loss may end far above that of bsp: accumulate gradients, "
    "because a longer step can send more"
)


class TrickleOptions(RuleOptions):
    """Options of trickle."""

    one_in: Annotated[int, Field(ge=0, le=MOST_HEIGHT)] = 0
    """A message has one of so many weights; 0: what the link carries, at most one in 15."""
    delay: Annotated[int, Field(ge=0, le=64)] = 0
    """Steps until a message is used; 0: as many as it needs to arrive."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        return "deltas"

    def check(self, settings: Settings) -> None:
        _refuse_codec(settings.run.exchange.codec)


def _refuse_codec(name: str) -> None:
    if name != "fp32":
        raise UserError(
            f"trickle compresses the steps itself, and got the codec {name}: use the exchange auto"
        )


def segments_of(tensors: Sequence[Part]) -> dict[Part, list[Part]]:
    """Join neighboring small tensors; return each segment with its tensors."""
    groups: list[list[Part]] = []
    for tensor in tensors:
        if tensor.stop == tensor.start:
            continue
        is_neighbor = groups and groups[-1][0].vector == tensor.vector
        if is_neighbor and tensor.stop - groups[-1][0].start <= _SEGMENT_ELEMENTS:
            groups[-1].append(tensor)
        else:
            groups.append([tensor])
    return {group[0]._replace(stop=group[-1].stop): group for group in groups}


def _expect(before: torch.Tensor, weights: torch.Tensor, decay_rate: float) -> None:
    """Set `before` to what weight decay alone will make of `weights`."""
    if weights.dtype == before.dtype:
        torch.mul(weights, 1 - decay_rate, out=before)
    else:
        # The optimizer rounds its product to 16 bits too, and `before` must keep its lower bits.
        before.add_(step_of(weights * (1 - decay_rate), before))


def factors_for(one_in: int, stretch: float, disagreement: float) -> Factors:
    """Return s, k and c. The constants come from a search with a small GPT."""
    root = math.sqrt(one_in)
    fading = 0.4 / root * min(1.0, 2 * disagreement) ** 2
    return Factors(stretch, fading, overshoot=max(1.0, 2 - 2 / root))


def stretch_for(steps: torch.Tensor, shares: Sequence[float]) -> float:
    """Return s for some elements of each sender's step, of shape (senders, elements)."""
    values, weights = steps.double(), torch.tensor(shares, dtype=torch.float64, device="cpu")
    own = float((values.square().sum(1) * weights).sum())
    of_mean = float((values * weights[:, None]).sum(0).square().sum())
    of_pure_noise = own * float(weights.square().sum())
    return math.sqrt(own / max(of_mean, of_pure_noise)) if 0 < own < math.inf else 1.0


def disagreement_for(stretch: float, shares: Sequence[float]) -> float:
    """Return a for the result of `stretch_for`: 0 for equal steps, and 1 for pure noise."""
    ratio_of_noise = 1 / sum(share**2 for share in shares)
    return (stretch**2 - 1) / (ratio_of_noise - 1)


class Trickle(Lockstep):
    """The workers send the largest parts of their steps in every step, and use them later."""

    options_type = TrickleOptions
    options: TrickleOptions
    averages = False
    _agrees_in_rounds = _edits_in_place = True

    @property
    def description(self) -> str:
        return "compressed steps" if self.comm.size > 1 else super().description

    @property
    def _looks_before_update(self) -> bool:
        return False

    def start(self, replica: Replica) -> None:
        """See `Rule.start`.

        Raises:
            UserError: the exchange has a lossy codec.
        """
        _refuse_codec(self.exchange.codec.name)
        super().start(replica)
        team = None if self._rule_within_host is None else self._rule_within_host.comm
        self._post = Post(self.comm, team, self.exchange.link.mbit)
        self.exchange.announcement = {}
        self._tensors = replaced.parts_of(replica)
        self._segments = segments_of(self._tensors)
        self._decay_rates = [0.0] * len(self._tensors)
        vectors = replica.parameters if self._post.senders > 1 else ()
        wide = (torch.promote_types(vector.dtype, torch.float32) for vector in vectors)
        self._common = [v.to(dtype, copy=True) for v, dtype in zip(vectors, wide, strict=True)]
        self._before = [vector.clone() for vector in self._common]
        """What the optimizer's step is measured from. For 16-bit weights, it has lower bits too."""
        self._shown: Sequence[torch.Tensor] = ()
        """Within `consensus`, what the replica holds."""
        self._has_looked = self._is_finished = False
        self._begin_trial()
        replica.free_copies()

    def exchanged(self, replica: Replica) -> tuple[torch.Tensor, ...]:
        return ()

    def _begin_trial(self) -> None:
        self._amount: Amount | None = None
        self._stretch = 1.0
        self._trial_steps, self._step_ended = 0, -math.inf
        self._fastest_seconds = math.inf
        self._make_room(_TRIAL)

    def _make_room(self, sent: Amount) -> None:
        self._code = self._code_for(sent.one_in)
        self._post.reserve(sent.delay + 1, self._code.message_bytes, len(self._tensors))

    def _code_for(self, one_in: int) -> Code:
        return Code(one_in, [part.stop - part.start for part in self._segments], HEADER_BYTES)

    def _message_bytes(self, one_in: int) -> int:
        return self._code_for(one_in).message_bytes + RATE_BYTES * len(self._tensors)

    def adopt(self, replica: Replica) -> None:
        self._drop_flights()
        for copies in (self._common, self._before):
            for copy, vector in zip(copies, replica.parameters, strict=False):
                copy.copy_(vector)

    def _drop_flights(self) -> None:
        """What this worker's messages contain counts as unsent again; collective."""
        self._post.wait_for_all(f"step {self.steps}")
        self._post.flights.clear()

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        if self._post.senders > 1:
            self._drop_flights()
            replaced.write(self._common, starts)
            replaced.write(self._before, replaced.read(replica.parameters, starts))

    def _before_optimizers(self, replica: Replica) -> None:
        """Add the script's changes and the coming weight decay to `_before`, so that d has none."""
        if self._shown:
            raise UserError("optimizer.step() within replica.consensus(): leave that block first")
        if self._has_looked or self._post.senders == 1:
            return
        self._has_looked = True
        self._decay_rates = decay_rates(replica)
        rates = dict(zip(self._tensors, self._decay_rates, strict=True))
        for segment, tensors in self._segments.items():
            with replica.editing(segment.vector, slice(segment.start, segment.stop)) as joined:
                lengths = [tensor.stop - tensor.start for tensor in tensors]
                for tensor, weights in zip(tensors, joined.split(lengths), strict=True):
                    _expect(tensor.of(self._before), weights, rates[tensor])

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        self._before_optimizers(replica)
        self._has_looked = False
        return super().step(replica, step_input)

    def _after_update(self, replica: Replica, step_input: StepInput) -> StepResult:
        if self._post.senders == 1:
            return self._alone(replica, step_input)
        if self._amount is None:
            return self._trial_step(replica, step_input)
        is_due, stop = self._receive(replica, self._amount)
        measured = 1.0
        if is_due:
            measured = stretch_for(self._post.samples(self._post.flights[0]), self._post.shares)
        disagreement = disagreement_for(measured, self._post.shares)
        factors = factors_for(self._amount.one_in, self._stretch, disagreement)
        if is_due and replica.normalizes_steps:
            self._stretch = measured
            self.recorder.note("stretch", self._stretch)
        self._send(self._advance(replica, factors, is_due=is_due), step_input.stop)
        return dataclasses.replace(step_input.alone(), stop=stop)

    def _receive(self, replica: Replica, sent: Amount) -> tuple[bool, bool]:
        """Wait for the messages that are due; return whether to add them, and whether to stop."""
        post = self._post
        if len(post.flights) < sent.delay:
            return False, False
        post.wait(post.flights[0], f"step {self.steps}")
        self.recorder.end("comm")
        told = post.flags(post.flights[0])
        if told.has_replaced:
            self._agree_on_replaced(replica)
        return len(post.flights) == sent.delay, told.stop

    def _send(self, flight: Flight, stop: bool) -> None:
        self.recorder.end("calc")
        own = Flags(stop, bool(self._replaced_weights))
        self.recorder.sent(self._post.send(flight, own, f"step {self.steps}"))
        self.recorder.exchanges += 1
        self.recorder.end("comm")

    def _alone(self, replica: Replica, step_input: StepInput) -> StepResult:
        """With one sender there is nothing to send, but a host's workers must stop together."""
        checks = [bool(self._replaced_weights)]
        own = StepInput(step_input.samples, step_input.loss, step_input.stop, checks=checks)
        result = self._send_signals(own).wait(f"step {self.steps}")
        if result.checks[0]:
            self._agree_on_replaced(replica)
        return result

    def _advance(self, replica: Replica, factors: Factors, *, is_due: bool) -> Flight:
        """Do the arithmetic of a step, and return the flight with the new message."""
        post = self._post
        flight = post.next_flight()
        arrived = [post.flights[0].first_row + q for q in range(post.senders)] if is_due else []
        own = [earlier.first_row + post.sender for earlier in post.flights]
        slots = Slots(own, arrived, flight.first_row + post.sender)
        # Until the workers agree on replaced weights, z is still that of the old ones.
        pending = self._replaced_weights
        newer = replaced.read(replica.parameters, pending) if pending else {}
        if is_due:
            self._decay_common(post.flights[0])
        post.decay_rates(flight)[post.sender] = torch.tensor(self._decay_rates, device="cpu")
        elements = sum(map(len, self._common))
        # An odd stride does not stay in one column of the usual matrices.
        stride, samples, passed = -(-elements // SAMPLE_ELEMENTS) | 1, [], 0
        for number, part in enumerate(self._segments):
            before, common = part.of(self._before), part.of(self._common)
            with replica.editing(part.vector, slice(part.start, part.stop)) as weights:
                some = slice(-passed % stride, None, stride)
                samples.append(step_of(weights[some], before[some]).to("cpu", torch.bfloat16))
                vectors = Vectors(weights, before, common)
                self._code.advance(number, vectors, post.wire, slots, factors, post.shares)
            passed += len(before)
        sample = torch.cat(samples)
        post.samples(flight)[post.sender, : len(sample)] = sample
        if newer:
            replaced.write(replica.parameters, newer)
        if is_due:
            post.flights.popleft()
        return flight

    def _decay_common(self, arrived: Flight) -> None:
        """Shrink z by the senders' mean rates, which keeps it equal even if their rates differ."""
        post = self._post
        means = np.zeros(len(self._tensors))
        for rates, share in zip(post.decay_rates(arrived), post.shares, strict=True):
            means += share * rates.double().numpy()
        for tensor, rate in zip(self._tensors, means.tolist(), strict=True):
            if rate:
                tensor.of(self._common).mul_(1 - rate)

    def _trial_step(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Time a step, without its waits. After enough of them, choose the amount instead."""
        computed = time.perf_counter() - self._step_ended
        result = self._send_signals(step_input).wait(f"step {self.steps}")
        self.recorder.end("sync")
        is_due, _ = self._receive(replica, _TRIAL)
        # A process that resumes after each step never sees a whole one.
        has_time = math.isfinite(self._fastest_seconds) or all(dict(self.options).values())
        if self._trial_steps >= TRIAL_STEPS and has_time:
            self._choose()
            self.recorder.end("sync")
            self._after_update(replica, dataclasses.replace(step_input, stop=False))
            return result
        begun = time.perf_counter()
        self._send(self._advance(replica, Factors(1.0, 0.0, 1.0), is_due=is_due), stop=False)
        self._step_ended = time.perf_counter()
        self._fastest_seconds = min(self._fastest_seconds, computed + self._step_ended - begun)
        self._trial_steps += 1
        return result

    def _choose(self) -> None:
        post, chosen = self._post, Amount(self.options.one_in, self.options.delay)
        reason = "as set"
        if not all(chosen):
            most_bytes = self._message_bytes(chosen.one_in or amount.LADDER[0])
            link = amount.measure(post.gathers, most_bytes) if post.uses_network else None
            found = self.comm.allgather_object([self._fastest_seconds, link], "trickle's choice")
            # The slowest worker sets the pace.
            seconds, link = max(own for own, _ in found), amount.Link(*found[0][1])
            chosen = amount.choose(link, seconds, self._message_bytes, chosen)
            reason = _facts(link, seconds, post)
        is_starved = chosen.one_in > amount.SPARSEST and not self.options.one_in
        self._settle_on(chosen, reason, _TOO_LITTLE if is_starved else "")

    def _settle_on(self, chosen: Amount, reason: str, warning: str = "") -> None:
        self._amount = chosen
        self._make_room(chosen)
        sent = (self._post.senders - 1) * self._message_bytes(chosen.one_in)
        message = (
            f"trickle:one_in={chosen.one_in},delay={chosen.delay} ({reason}) · worker 0 sends "
            f"{size_text(sent)} in a step{warning}"
        )
        self.exchange.announcement = {"message": message, "step_bytes": sent}

    def _meet(self, what: str) -> None:
        """Wait for the messages under way, between two steps; collective."""
        if self._amount is not None and not self._is_finished:
            self._post.meet(what)
        self._post.wait_for_all(what)

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """See `Rule.consensus`: z with the messages under way, for which nothing more is sent."""
        post, outer = self._post, self._shown
        self._meet(f"step {self.steps + 1}")
        shown, segments = (replica.parameters, self._segments) if post.senders > 1 else ((), {})
        with restored(replica, shown) as own:
            for number, part in enumerate(segments):
                values = part.of(self._common).clone()
                for flight in post.flights:
                    for message, share in zip(post.messages(flight), post.shares, strict=True):
                        self._code.add_(values, number, message, share)
                part.of(shown).copy_(values)
            if segments and not outer:
                means, apart = ([part.of(some) for part in segments] for some in (shown, own))
                self._worker_means.note_distance(means, apart, "the workers' distance")
            replica.publish_parameters()
            self._shown = shown
            try:
                with self._worker_means.mean(replica, ()):
                    yield
            finally:
                self._shown = outer
        if not outer:
            replica.free_copies()

    def finish(self, replica: Replica) -> None:
        """See `Rule.finish`; the messages under way stay, for `consensus`."""
        self._meet(f"step {self.steps + 1}")
        self._is_finished = True
        super().finish(replica)
        self._post.gathers.close()

    def deliver(self) -> None:
        for flight in self._post.flights:
            for gather in flight.gathers:
                self._post.gathers.wait(gather, f"step {self.steps}")

    def common_state(self) -> Sequence[torch.Tensor]:
        # Within `consensus`, a script saves those weights, from which all workers then start.
        return self._shown or self._common

    def state_dict(self) -> dict[str, Any]:
        """See `Rule.state_dict`; waits for the messages under way, and includes them."""
        post = self._post
        self._meet(f"step {self.steps + 1}")
        flights = () if self._shown else post.flights
        is_timing = self._amount is None and math.isfinite(self._fastest_seconds)
        return {
            **super().state_dict(),
            "before": list(self._shown or self._before),
            "firsts": post.firsts,
            "trial_steps": self._trial_steps,
            "trial_seconds": self._fastest_seconds if is_timing else 0.0,
            "amount": list(self._amount or ()),
            "stretch": self._stretch,
            "flights": [post.encoded(flight).clone() for flight in flights],
            "decay_rates": [post.decay_rates(flight).clone() for flight in flights],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        post = self._post
        self._drop_flights()
        if state["firsts"] != post.firsts:
            raise UserError(
                "this state of bsp/trickle is from workers that were grouped into other hosts: "
                "resume with as many workers on each host, or with another number of workers"
            )
        super().load_state_dict(state)
        for vector, saved in zip(self._before, state["before"], strict=True):
            vector.copy_(saved)
        self._begin_trial()
        self._trial_steps, self._stretch = int(state["trial_steps"]), float(state["stretch"])
        self._fastest_seconds = float(state.get("trial_seconds") or math.inf)
        chosen = stored = Amount(*state["amount"] or _TRIAL)
        if state["amount"]:
            chosen = Amount(
                self.options.one_in or stored.one_in, self.options.delay or stored.delay
            )
            self._settle_on(chosen, "as when the run began" if chosen == stored else "as set")
        # With another amount, the messages under way count as unsent again.
        for number, messages in enumerate(state["flights"] if chosen == stored else ()):
            flight = post.next_flight()
            post.encoded(flight).copy_(messages)
            # The messages of 0.3.0 have the weight decay in their codes, so their rates stay 0.
            if "decay_rates" in state:
                post.decay_rates(flight).copy_(state["decay_rates"][number])
            # A request to stop was meant for the run that has saved.
            post.messages(flight)[:, Flags._fields.index("stop")] = 0
            flight.has_arrived = True
            post.flights.append(flight)

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        """See `Rule.merge_state_dicts`; other workers need another amount, and start from z."""
        self.steps = int(states[0]["steps"])
        self._drop_flights()
        self._begin_trial()


def _facts(link: amount.Link, step_seconds: float, post: Post) -> str:
    mbit = 8e-6 * link.bytes_per_second * (post.senders - 1)
    return (
        f"chosen for steps of {1e3 * step_seconds:,.0f} ms, about {mbit:,.0f} Mbit/s and "
        f"{1e3 * link.latency_seconds:,.0f} ms of latency"
    )
