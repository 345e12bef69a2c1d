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
    Q    top-1 of every G elements, quantized (`code.py`)             options.one_in
    D    the steps that a message is in flight (`amount.py`)          options.delay
    r    mean_j |d_j|^2 / |mean_j d_j|^2: 1 if the n steps are equal, and at most n
    s    the stretch: r^min(1/2, 8 / D^2)
    k    the residual decay: 0.4 / sqrt(G) * min(1, 2 a)^2
    a    the disagreement: (r - 1) / (n - 1), with the r of the whole model
    c    the overshoot: 2 - 2 / sqrt(G), at least 1; an element that has grown will grow on

These s, k and c are for optimizers like Adam and Muon. SGD has s = 1, k = 0 and c <= 1.5.

The steps of Adam have about the same length for any batch. The mean of the workers' steps is
shorter, by up to sqrt(n) if they are all noise, and s gives it that length back. Each tensor has
its own r and s, since the workers may agree on an embedding and on nothing else. r is estimated
from a few elements in the messages up to step t - D (`coefficients.py`).

If the steps disagree, what stays unsent for long is mostly one worker's noise. It decays, which
keeps the workers close to z with any learning rate. That also takes away some work, which only a
stretch gives back. So nothing decays with SGD. What the workers agree on is kept:

- With equal steps, s = 1 and k = 0, so each x_i moves exactly as it would in one process.
- An element that only the script sets has d_i = 0, so it is not stretched and does not decay.
- Weight decay shrinks z as well as x_i, so it does not collect in u_i.

The mean weighs the workers alike, unless they have shares. The first steps are timed in order to
choose G and D; they have G = 127, D = 1, c = 1 and k = 0. That is so with fixed options too.
Later, G and D follow the link and the steps (`follower.py`), unless they are fixed. At a change,
all messages in flight are added at once. Many senders compress the mean too (`slices.py`).

In a DDP script, a worker may skip a step. There t counts the rounds of `rules/slots.py`, and the
collectives lie in its meetings. A step without a round counts as a part of e_i.

The error feedback follows Stich et al., arXiv 1809.07599, and its decay SparseLoCo (arXiv
2508.15706). The late mean is that of Overlap-Local-SGD (Wang et al., arXiv 2002.09539).
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field

from arignote.base.accelerator import DeviceClock, is_gpu
from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.base.log import logger
from arignote.recorder.phases import Clock, HostClock
from arignote.rules import replaced
from arignote.rules.base import RuleOptions, StepInput, StepResult
from arignote.rules.consensus import restored
from arignote.rules.periodic import Lockstep
from arignote.rules.slots import Slots
from arignote.rules.trickle import stored_messages
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.choice import Choice
from arignote.rules.trickle.code import MOST_HEIGHT
from arignote.rules.trickle.coefficients import (
    Coefficients,
    Ratios,
    coefficients_for,
    disagreement_for,
    plain_coefficients,
    stretch_for,
)
from arignote.rules.trickle.shared_link import SharedLink
from arignote.rules.trickle.transport import AllGather, Flags, Transport

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.config.settings import Settings
    from arignote.replica.base import Replica

TRIAL_STEPS = 3
_TRIAL = Amount(one_in=127, delay=1)
_PLAIN = Coefficients(stretch=1.0, residual_decay=0.0, overshoot=1.0)


class TrickleOptions(RuleOptions):
    """Options of trickle."""

    one_in: Annotated[int, Field(ge=0, le=MOST_HEIGHT)] = 0
    """A message has one of so many weights; 0: as many as help, if the link carries them."""
    delay: Annotated[int, Field(ge=0, le=64)] = 0
    """Steps until a message is used; 0: as many as it needs to arrive."""
    slices: Literal["auto", "on", "off"] = "auto"
    """Each sender averages one slice of the messages, which saves bytes from three senders on."""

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


class Trickle(Lockstep):
    """The workers send the largest parts of their steps in every step, and use them later."""

    options_type = TrickleOptions
    options: TrickleOptions
    averages = False
    _agrees_in_rounds = True
    _uses_route = False
    _edits_in_place = True
    _distorts_edits = False
    _has_advised = False
    _has_named_optimizer = False
    _clock = staticmethod(time.perf_counter)

    @property
    def description(self) -> str:
        if self.comm.size == 1:
            return super().description
        return "compressed steps"

    @property
    def _looks_before_update(self) -> bool:
        return False

    def start(self, replica: Replica) -> None:
        """See `Rule.start`.

        Raises:
            UserError: the exchange has a lossy codec.
        """
        # This module imports torch, which the launcher must not do when it reads the options.
        from arignote.rules.trickle.weights import Weights

        _refuse_codec(self.exchange.codec.name)
        super().start(replica)
        host_comm = None
        if self._rule_within_host is not None:
            host_comm = self._rule_within_host.comm
        self._transport = Transport(self.comm, host_comm, self.exchange.link.mbit)
        self._transport.batch_sizes = self._batch_sizes
        self.exchange.announcement = {}
        self._weights = Weights(replica, self._transport)
        self._step_clock: Clock = HostClock(self._clock)
        if is_gpu(self._transport.device):
            self._step_clock = DeviceClock(self._transport.device)
        self._consensus_weights: Sequence[torch.Tensor] = ()
        """The replica's weights within `consensus`, and empty outside of it."""
        self._is_step_prepared = False
        self._is_finished = False
        self._met_at: int | None = None
        """With slots, the rounds before the last meeting."""
        self._has_restarted = False
        """Whether a meeting since the last step has let z start anew."""
        self._begin_trial()
        self._advise_two_levels()

    def _advise_two_levels(self) -> None:
        """Say once if several workers of a host each send their own messages over its link."""
        comm = self.comm
        shares_link = 1 < comm.host_count < self._transport.senders
        if shares_link and comm.rank == 0 and not self._has_advised:
            self._has_advised = True
            logger.warning(
                f"with trickle, each of the {comm.size} workers on {comm.host_count} hosts sends "
                "its own messages over the link: use bsp/trickle, which sends one for each host"
            )

    def exchanged(self, replica: Replica) -> tuple[torch.Tensor, ...]:
        return ()

    def _begin_trial(self) -> None:
        """Forget the amount, so that the next steps are timed in order to choose it."""
        given = Amount(self.options.one_in, self.options.delay)
        self._choice = Choice(
            given, self.options.slices, self._transport, self._weights.message_bytes
        )
        self._ratios = Ratios(self._weights.sampled)
        self._step_ended = -math.inf
        self._wait_ended: Any = None
        self._weights.allocate_messages(_TRIAL)

    def _use_amount(self, chosen: Amount) -> None:
        self._weights.allocate_messages(
            chosen, is_timed=self._choice.follows_link, is_sliced=self._choice.is_sliced
        )
        self.exchange.announcement = self._choice.announcement

    def adopt(self, replica: Replica) -> None:
        self._drop_messages()
        self._weights.adopt(replica)

    def _drop_messages(self) -> None:
        self._transport.drop(f"step {self.steps}")

    def _room_for_starts(self) -> Sequence[torch.Tensor]:
        return self._weights.common

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        if self._transport.senders > 1:
            self._drop_messages()
            self._weights.restart_from(starts)

    def _before_optimizers(self, replica: Replica) -> None:
        if self._consensus_weights:
            raise UserError("optimizer.step() within replica.consensus(): leave that block first")
        if self._is_step_prepared or self._transport.senders == 1:
            return
        self._is_step_prepared = True
        self._weights.prepare_step(replica)

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        # In a script this was called before the first optimizer, but our own trainer does not.
        self._before_optimizers(replica)
        self._is_step_prepared = False
        return super().step(replica, step_input)

    def _after_update(self, replica: Replica, step_input: StepInput) -> StepResult:
        transport = self._transport
        if transport.senders == 1:
            return self._step_without_messages(replica, step_input)
        if self._has_restarted:
            self._has_restarted = False
            self._weights.forget_step()
        if self._choice.amount is None:
            return self._trial_step(replica, step_input)
        computing = self._wait_ended, self._step_clock.now()
        flags = self._receive(replica)
        self._wait_ended = self._step_clock.now()
        if flags is None:
            return step_input.alone()
        is_due = self._is_due
        stop = flags.stop
        coefficients = self._coefficients(replica)
        chosen = self._next_amount
        if is_due and chosen is None:
            self._choice.follow(transport.timing(transport.in_flight[0]), self.steps)
            # With slots, a meeting must come first.
            chosen = self._next_amount if self._slots is None else None
        if chosen is None:
            gather = self._advance(replica, coefficients, is_due=is_due)
        else:
            stop = self._receive_all()
            gather = self._advance_to(chosen, replica, coefficients)
        transport.background.run(partial(self._write_timing, gather, *computing))
        self._send(gather, step_input.stop)
        return dataclasses.replace(step_input.alone(), stop=stop)

    def _coefficients(self, replica: Replica) -> Coefficients:
        """Note the samples of the messages that are due, and return s, k and c for this step."""
        one_in, delay = self._weights.amount
        if not replica.normalizes_steps:
            if self._choice.amount is not None:
                self._name_unknown_optimizer(replica)
            return plain_coefficients(one_in)
        transport = self._transport
        shares = transport.shares
        if self._is_due:
            self._ratios.note(transport.samples(transport.in_flight[0]).float().numpy(), shares)
        stretch = stretch_for(self._ratios.estimate(shares), delay)
        self.recorder.note("stretch", stretch_for(self._ratios.typical, delay))
        disagreement = disagreement_for(self._ratios.of_model(shares), shares)
        return coefficients_for(one_in, stretch, disagreement)

    def _name_unknown_optimizer(self, replica: Replica) -> None:
        from arignote.rules.trickle.origins import unknown_beside_adam

        if self._has_named_optimizer or self.comm.rank > 0:
            return
        if name := unknown_beside_adam(replica):
            self._has_named_optimizer = True
            logger.warning(
                f"trickle does not know the optimizer {name}, so it does not lengthen the steps of "
                "the others either, and may learn more slowly than DDP: if it only follows the "
                "weights, give it no lr, and step it last"
            )

    def _write_timing(self, gather: AllGather, begun: Any, ended: Any) -> None:
        """Tell the others how long the step has computed; a GPU has ended it by now."""
        seconds = None
        if begun is not None:
            seconds = self._step_clock.seconds(begun, ended, wait=False)
        self._transport.write_timing(gather, math.inf if seconds is None else seconds)

    def _receive_all(self) -> bool:
        """Wait for all messages in flight, which ends a backlog; return whether to stop."""
        transport = self._transport
        transport.wait_for_all(f"step {self.steps}")
        self.recorder.end("comm")
        # A worker with replaced weights says so again in its next message.
        return any(transport.flags(gather).stop for gather in transport.in_flight)

    def _advance_to(
        self, chosen: Amount, replica: Replica, coefficients: Coefficients
    ) -> AllGather:
        """Do what `_advance` does, but add all messages, and encode the new one as `chosen`."""
        transport = self._transport
        # Only the first pass finds a step d. What a pass encodes stays in the residual, unless it
        # is sent.
        first = self._advance(replica, coefficients, is_due=bool(transport.in_flight))
        transport.background.wait()
        samples = transport.samples(first)[transport.sender].clone()
        self._change_amount(replica, chosen)
        gather = self._advance(replica, plain_coefficients(chosen.one_in), is_due=False)
        transport.background.wait()
        transport.samples(gather)[transport.sender] = samples
        return gather

    def _change_amount(self, replica: Replica | None, chosen: Amount) -> None:
        """Add all messages in flight, which must have arrived, and use `chosen` from now on."""
        while replica is not None and self._transport.in_flight:
            self._advance(replica, _PLAIN, is_due=True)
        self._use_amount(chosen)

    @property
    def _is_due(self) -> bool:
        """Whether the next round adds the oldest messages in flight."""
        return len(self._transport.in_flight) >= self._weights.amount.delay

    @property
    def _lag(self) -> int:
        """A round waits for what the peers have sent so many rounds earlier."""
        delay = self._weights.amount.delay
        return delay // 2 if self._transport.is_sliced else delay

    def _receive(self, replica: Replica) -> Flags | None:
        """Wait for the messages that are due; return their flags, or None if no round follows."""
        slots = self._slots
        if slots is not None:
            needed = slots.rounds + 1 - max(self._lag, 1)
            if self._needs_meeting or not slots.all_have_made(needed, f"step {self.steps}"):
                return None
        flags = self._wait_for_due()
        if flags.has_replaced and slots is not None:
            return None  # Now all know of it, and ask for a meeting.
        if flags.has_replaced:
            self._agree_on_replaced(replica)
        return flags

    def _wait_for_due(self) -> Flags:
        transport = self._transport
        transport.reduce_due(self._weights.amount.delay, f"step {self.steps}")
        if not self._is_due:
            return Flags()
        transport.wait(transport.in_flight[0], f"step {self.steps}")
        self.recorder.end("comm")
        return transport.flags(transport.in_flight[0])

    def _send(self, gather: AllGather, stop: bool) -> None:
        self.recorder.end("calc")
        if self._slots is not None:
            self._slots.fill()
        flags = Flags(stop, has_replaced=bool(self._replaced_weights))
        sent_bytes = self._transport.send(gather, flags, f"step {self.steps}")
        self.recorder.sent(sent_bytes)
        self.recorder.exchanges += 1
        self.recorder.end("comm")

    def _step_without_messages(self, replica: Replica, step_input: StepInput) -> StepResult:
        """With one sender there is nothing to send, but a host's workers must stop together."""
        checks = [bool(self._replaced_weights)]
        own = StepInput(step_input.samples, step_input.loss, step_input.stop, checks=checks)
        result = self._send_signals(own).wait(f"step {self.steps}")
        if result.checks[0]:
            self._agree_on_replaced(replica)
        return result

    def _advance(self, replica: Replica, coefficients: Coefficients, *, is_due: bool) -> AllGather:
        """Do the arithmetic of a step, and return the all-gather with the new message."""
        # Until the workers agree on replaced weights, z is still that of the old ones. So these
        # tensors must keep what the optimizer has made of them.
        return self._weights.advance(replica, coefficients, self._replaced_weights, is_due=is_due)

    def _trial_step(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Time a step, without its waits. After enough of them, choose the amount instead."""
        self._weights.wait_for_devices()
        compute_seconds = self._clock() - self._step_ended
        result = step_input.alone()
        if self._slots is None:
            result = self._send_signals(step_input).wait(f"step {self.steps}")
            self.recorder.end("sync")
        if self._receive(replica) is None:
            return result
        if self._is_trial_over:
            self._use_amount(self._choice.choose(self.comm))
            self.recorder.end("sync")
            # All workers already know of a request to stop, from `result`.
            self._after_update(replica, dataclasses.replace(step_input, stop=False))
            return result
        begun = self._clock()
        coefficients = _PLAIN._replace(stretch=self._coefficients(replica).stretch)
        gather = self._advance(replica, coefficients, is_due=self._is_due)
        self._send(gather, stop=False)
        self._step_ended = self._clock()
        self._choice.note_trial_step(compute_seconds + self._step_ended - begun)
        return result

    @property
    def _is_trial_over(self) -> bool:
        choice = self._choice
        return choice.amount is None and choice.trial_steps >= TRIAL_STEPS and choice.can_choose

    def _use_slots(self) -> Slots | None:
        if self._transport.senders > 1:
            self._slots = Slots(self.comm)
        return self._slots

    def _share_link(self, host: Communicator) -> SharedLink | None:
        if host.size > 1 and not (self.options.one_in and self.options.delay):
            self._transport.shared_link = SharedLink(host)
        return self._transport.shared_link

    @property
    def _wants_meeting(self) -> bool:
        # Weights that the script has loaded before its first pass should count from the start.
        if self.steps == 0:
            return self._met_at is None or bool(self._replaced_weights)
        return self._is_replacement_due or self._needs_meeting or self._choice.lags_leader

    @property
    def _is_replacement_due(self) -> bool:
        return self._is_due and self._transport.has_replaced(self._transport.in_flight[0])

    @property
    def _next_amount(self) -> Amount | None:
        """An amount that is chosen, but not in use yet."""
        return None if self._choice.amount == self._weights.amount else self._choice.amount

    @property
    def _needs_meeting(self) -> bool:
        """Whether the next round would have to wait for the same round of the peers."""
        if self._slots is None or self._met_at == self._slots.rounds:
            return False
        return self._is_trial_over or self._next_amount is not None or not self._lag

    def _meet(self, replica: Replica) -> bool:
        """It adds no message, since the script may still restore the weights that it had saved."""
        assert self._slots is not None
        transport = self._transport
        self.recorder.end("calc")
        transport.wait_for_all(f"step {self.steps + 1}")
        is_changed = False
        if self._slots.rounds == 0:
            is_changed = self._any_has_replaced() and self._agree_on_replaced(replica)
        elif self._is_replacement_due:
            transport.clear_flag(transport.in_flight[0], "has_replaced")
            is_changed = self._agree_on_replaced(replica)
            self._has_restarted = is_changed
        was_on_trial = self._choice.amount is None
        if self._is_trial_over:
            self._choice.choose(self.comm)
        self._choice.settle()
        if was_on_trial and self._choice.amount is not None:
            self._use_amount(self._choice.amount)
        elif self._next_amount is not None:
            self._weights.cut_slices(self._next_amount.one_in)
        self._met_at = self._slots.rounds
        self.recorder.end("sync")
        return is_changed

    def _even_out(self, replica: Replica | None) -> None:
        """Make the rounds that this worker lacks; without `replica`, only their transfers."""
        if self._slots is None or self._is_finished:
            return
        transport = self._transport
        self._weights.forget_step()
        for _ in range(self._slots.rounds_behind("the end of the training")):
            transport.background.wait()
            if self._next_amount is not None:
                self._change_amount(replica, self._next_amount)
            self._wait_for_due()
            gather = transport.next_gather()
            if replica is not None:
                self._advance(replica, _PLAIN, is_due=self._is_due)
            elif self._is_due:
                transport.in_flight.popleft()
            self._send(gather, stop=False)

    def _synchronize(self) -> None:
        """Wait for the messages in flight, between two steps; collective."""
        what = f"step {self.steps + 1}"
        # The trial steps have an all-reduce, which keeps the workers at the same step.
        if self._choice.amount is not None and not self._is_finished:
            self._transport.synchronize(what)
        self._transport.wait_for_all(what)

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """See `Rule.consensus`: z with the messages in flight, for which nothing more is sent."""
        enclosing = self._consensus_weights
        self._even_out(replica)
        self._synchronize()
        weights: Sequence[torch.Tensor] = ()
        if self._transport.senders > 1:
            weights = replica.parameters
        with restored(replica, weights) as own:
            if weights:
                self._weights.write_consensus(weights)
            if weights and self._weights.segments and not enclosing:
                self._worker_means.note_distance(
                    [segment.of(weights) for segment in self._weights.segments],
                    [segment.of(own) for segment in self._weights.segments],
                    "the workers' distance",
                )
            replica.publish_parameters()
            self._consensus_weights = weights
            try:
                with self._worker_means.mean(replica, ()):
                    yield
            finally:
                self._consensus_weights = enclosing
        if not enclosing:
            replica.free_copies()

    def finish(self, replica: Replica) -> None:
        """See `Rule.finish`; the messages in flight stay, for `consensus`."""
        self._even_out(None)  # The script may have dropped its module.
        self._synchronize()
        self._is_finished = True
        if self._slots is not None:
            self._slots.close("the end of the training")
        super().finish(replica)
        self._transport.background.close()
        self._transport.gathers.close()

    def deliver(self) -> None:
        what = f"step {self.steps}"
        if self._slots is None:
            self._transport.deliver(what)
        else:
            self._slots.leave(partial(self._transport.deliver, what), what)

    def common_state(self) -> Sequence[torch.Tensor]:
        # Within `consensus`, a script saves those weights, from which all workers then start.
        return self._consensus_weights or self._weights.common

    def state_dict(self) -> dict[str, Any]:
        """See `Rule.state_dict`; waits for the messages in flight, and includes them."""
        self._synchronize()
        is_consensus = bool(self._consensus_weights)
        return {
            **super().state_dict(),
            **self._choice.state_dict(),
            **self._ratios.state_dict(),
            **self._weights.state_dict(is_consensus=is_consensus),
            **stored_messages.state_of(self._transport, is_consensus=is_consensus),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # Dropping the messages would change the remainder, to which `state` may still refer.
        self._transport.wait_for_all(f"step {self.steps}")
        if state["firsts"] != self._transport.firsts:
            raise UserError(
                "this state of bsp/trickle is from workers that were grouped into other hosts: "
                "resume with as many workers on each host, or with another number of workers"
            )
        if state.get("is_sliced") and self.options.slices == "off":
            raise UserError(
                "this state of trickle has slices, whose remainders slices=off would lose: leave "
                "that option out"
            )
        super().load_state_dict(state)
        self._weights.load_state_dict(state)
        self._begin_trial()
        self._ratios.load_state_dict(state)
        self._choice.load_state_dict(state)
        if self._choice.amount is None:
            stored_messages.load(self._transport, state)
            return
        stored = Amount(*state["amount"])
        was_sliced = bool(state.get("is_sliced"))
        has_bands = not stored_messages.has_wide_codes(state)
        if has_bands and (stored, was_sliced) == (self._choice.amount, self._choice.is_sliced):
            self._use_amount(stored)
            stored_messages.load(self._transport, state)
            return
        # The stored messages have another layout, so their content returns to the residual.
        self._weights.allocate_messages(stored, is_sliced=was_sliced, has_bands=has_bands)
        stored_messages.load(self._transport, state)
        self._drop_messages()
        self._use_amount(self._choice.amount)

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        """See `Rule.merge_state_dicts`; other workers need another amount, and start from z."""
        self.steps = int(states[0]["steps"])
        self._drop_messages()
        self._begin_trial()
