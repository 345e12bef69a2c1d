"""The copies of the weights that `trickle` keeps, and the pass of a step over them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from arignote.base.lazy import torch
from arignote.rules import replaced
from arignote.rules.replaced import Part
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.code import Code, Coefficients, Slots, Vectors, divide_up, step_of
from arignote.rules.trickle.transport import (
    HEADER_BYTES,
    RATE_BYTES,
    SAMPLE_ELEMENTS,
    TIMING_BYTES,
    AllGather,
    Transport,
)
from arignote.rules.trickle.weight_decay import decay_rates

if TYPE_CHECKING:
    from arignote.replica.base import Replica

_SEGMENT_ELEMENTS = 1 << 20
"""Tensors that are shorter than this are encoded together, which saves calls."""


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


def _set_before(before: torch.Tensor, weights: torch.Tensor, decay_rate: float) -> None:
    """Set `before` to what weight decay alone will make of `weights`."""
    if weights.dtype == before.dtype:
        torch.mul(weights, 1 - decay_rate, out=before)
    else:
        # The optimizer rounds its product to 16 bits too, and `before` must keep its lower bits.
        before.add_(step_of(weights * (1 - decay_rate), before))


class Weights:
    """Encodes a replica's steps into the messages of `transport`, and adds those that arrive."""

    def __init__(self, replica: Replica, transport: Transport) -> None:
        self._transport = transport
        self._tensors = replaced.parts_of(replica)
        self.segments = segments_of(self._tensors)
        self._decay_rates = [0.0] * len(self._tensors)
        """The rate of weight decay of each tensor in the current step."""
        self.common: list[torch.Tensor] = []
        """z, in at least float32. A single sender does not need it."""
        if transport.senders > 1:
            for vector in replica.parameters:
                dtype = torch.promote_types(vector.dtype, torch.float32)
                self.common.append(vector.to(dtype, copy=True))
        self.before = [vector.clone() for vector in self.common]
        """What the optimizer's step is measured from. For 16-bit weights, it has lower bits too."""
        self._message_bytes: dict[int, int] = {}

    def allocate_messages(self, sent: Amount, *, is_timed: bool = False) -> None:
        """Use another amount from now on, and forget the messages, which must have arrived."""
        self._code = self._code_for(sent.one_in)
        encoded_bytes = self._code.message_bytes - TIMING_BYTES
        # A step writes its message while those of `delay` earlier steps are still needed.
        steps = sent.delay + 1
        self._transport.reserve(steps, encoded_bytes, len(self._tensors), is_timed=is_timed)

    def _code_for(self, one_in: int) -> Code:
        lengths = [segment.stop - segment.start for segment in self.segments]
        return Code(one_in, lengths, TIMING_BYTES + HEADER_BYTES)

    def message_bytes(self, one_in: int) -> int:
        """Return the size of a message for a value of `one_in`; each step asks for several."""
        if one_in not in self._message_bytes:
            encoded_bytes = self._code_for(one_in).message_bytes - TIMING_BYTES
            self._message_bytes[one_in] = encoded_bytes + RATE_BYTES * len(self._tensors)
        return self._message_bytes[one_in]

    def wait_for_devices(self) -> None:
        """Wait until the GPUs have made the step, which the encoding would wait for anyway."""
        # This module imports torch, which the launcher must not do when it reads the options.
        from arignote.base import accelerator

        for device in {vector.device for vector in self.common}:
            if accelerator.is_gpu(device):
                accelerator.wait_for_stream(device)

    def prepare_step(self, replica: Replica) -> None:
        """Add the script's changes and the coming weight decay to `before`, so that d has none."""
        self._decay_rates = decay_rates(replica)
        rates = dict(zip(self._tensors, self._decay_rates, strict=True))
        for segment, tensors in self.segments.items():
            with replica.editing(segment.vector, slice(segment.start, segment.stop)) as joined:
                lengths = [tensor.stop - tensor.start for tensor in tensors]
                for tensor, weights in zip(tensors, joined.split_with_sizes(lengths), strict=True):
                    _set_before(tensor.of(self.before), weights, rates[tensor])

    def advance(self, replica: Replica, coefficients: Coefficients, *, is_due: bool) -> AllGather:
        """Do the arithmetic of a step, and return the all-gather with the new message."""
        transport = self._transport
        gather = transport.next_gather()
        if is_due:
            self._decay_common(transport.in_flight[0])
        slots = self._slots_for(gather, is_due=is_due)
        sample = self._advance_segments(replica, slots, coefficients)
        transport.samples(gather)[transport.sender, : len(sample)] = sample
        rates = torch.tensor(self._decay_rates, device="cpu")
        transport.decay_rates(gather)[transport.sender] = rates
        if is_due:
            transport.in_flight.popleft()
        return gather

    def _slots_for(self, new: AllGather, *, is_due: bool) -> Slots:
        transport = self._transport
        own = [gather.first_slot + transport.sender for gather in transport.in_flight]
        arrived: list[int] = []
        if is_due:
            first = transport.in_flight[0].first_slot
            arrived = list(range(first, first + transport.senders))
        return Slots(own, arrived, new.first_slot + transport.sender)

    def _advance_segments(
        self, replica: Replica, slots: Slots, coefficients: Coefficients
    ) -> torch.Tensor:
        """Run `Code.advance` on all weights, and return evenly spaced elements of d."""
        buffer = self._transport.buffer
        shares = self._transport.shares
        elements = sum(len(vector) for vector in self.common)
        # An odd stride does not stay in one column of the usual matrices.
        stride = divide_up(elements, SAMPLE_ELEMENTS) | 1
        samples = []
        passed = 0
        for number, segment in enumerate(self.segments):
            before = segment.of(self.before)
            with replica.editing(segment.vector, slice(segment.start, segment.stop)) as weights:
                sampled = slice(-passed % stride, None, stride)
                sample = step_of(weights[sampled], before[sampled])
                samples.append(sample.to("cpu", torch.bfloat16))
                vectors = Vectors(weights, before, segment.of(self.common))
                self._code.advance(number, vectors, buffer, slots, coefficients, shares)
            passed += len(before)
        return torch.cat(samples)

    def _decay_common(self, arrived: AllGather) -> None:
        """Shrink z by the senders' mean rates, which keeps it equal even if their rates differ."""
        transport = self._transport
        means = np.zeros(len(self._tensors))
        for rates, share in zip(transport.decay_rates(arrived), transport.shares, strict=True):
            means += share * rates.double().numpy()
        for tensor, rate in zip(self._tensors, means.tolist(), strict=True):
            if rate:
                tensor.of(self.common).mul_(1 - rate)

    def write_consensus(self, weights: Sequence[torch.Tensor]) -> None:
        """Set `weights` to z with all messages in flight, which must have arrived."""
        transport = self._transport
        for number, segment in enumerate(self.segments):
            # The sum is formed in the dtype of z, which may be wider than that of the weights.
            values = segment.of(self.common).clone()
            for gather in transport.in_flight:
                for slot, share in zip(transport.slots(gather), transport.shares, strict=True):
                    self._code.add_(values, number, slot, share)
            segment.of(weights).copy_(values)
