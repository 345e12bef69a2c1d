"""Broadcast worker 0's model buffers to the other workers, with a delay and little traffic.

DDP broadcasts all buffers before each forward pass, which would make the workers wait for each
other in every step. Under a rule that lets the weights differ, this protocol replaces it:

1. Every worker keeps a copy of worker 0's last *known* buffer values. At the same few steps, all
   workers take a *look*: they record their buffers and compare them with that copy. A comparison is
   needed because some writes do not increment a tensor's version counter. Until it changes, a large
   buffer is compared by checksum, and the largest buffers are not copied.
2. Worker 0 starts a *transfer* for each buffer that has changed. While transfers are in progress,
   it sends one message (a *frame*) per step, with as much data as its *allowance* of bytes permits.
3. The others read a frame exactly `_DELAY_STEPS` later, so no result depends on timing. When a
   transfer is complete, they correct the elements that differed from worker 0's at the look.
   If worker 0 had no change to report, they correct their buffer with the known copy.

A look does not synchronize with the GPU, unless the buffers are too large for a CPU snapshot. The
sender compares its snapshot in a background thread, because the frame must be sent whatever the
script does next. The other workers compare their snapshots when they read that frame.

Under a rule with slots (`rules/slots.py`), worker 0 is *silent* until it has a buffer, and then
announces the step of its first frame. Only workers that have a buffer wait for that announcement.

A correction gives an element worker 0's value or leaves it alone, and computes nothing. So a
variance stays positive, and an index stays in its range. If a correction overwrites what the
script has set in the meantime, a later look finds the difference and fixes it.
"""

from __future__ import annotations

import json
import weakref
import zlib
from collections import defaultdict
from collections.abc import Sequence, Set
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from arignote.base.accelerator import host_memory, is_gpu
from arignote.base.errors import UserError
from arignote.base.internals import is_wrapper, plain_parts
from arignote.comm.base import Communicator
from arignote.comm.notes import Note, Notes
from arignote.drop_in.ddp.buffer_snapshot import Snapshot, bytes_of
from arignote.drop_in.ddp.constant_buffers import BufferNames, StillBuffers
from arignote.replica.base import overwrite
from arignote.replica.buffers import buffers_of
from arignote.replica.constants import local_checksum, rounded
from arignote.rules.first_values import broadcast_differing_
from arignote.rules.slots import Slots
from arignote.rules.trickle.background import Background

# These values are heuristics. The manual documents the resulting delays, and `test_buffers.py` has
# the codebooks, queues and batch norms that they must support.
_DELAY_STEPS = 4
"""A frame has this many steps to arrive."""
_LOOK_STEPS = 8
_LARGE_LOOK_STEPS = 32
"""Large buffers are mostly constant, and it takes time to compare them."""
_LARGE_BYTES = 1 << 18
_DEVICE_BYTES = 1 << 20
"""The smallest buffers are copied on their device, up to this total. ResNet-50 needs a fifth."""
_HOST_BYTES = 1 << 24
"""The next buffers are copied to the CPU, up to this total (2,048 steps at `_FLOOR_BYTES`)."""
_TRANSFER_STEPS = 32
"""Warn if a transfer takes this many steps."""

_SHARE = 1 / 8
"""The traffic that buffers may add, as a fraction of the rule's traffic."""
_FLOOR_BYTES = 1 << 13
"""The minimum allowance in bytes per step and receiver, however little the rule sends."""
_FIRST_STEPS = 4
_FIRST_FLOOR_BYTES = 1 << 16
"""A higher minimum for the first steps, to quickly send buffers that the first batch sets."""

_WHAT = "the broadcast of buffers"

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.int64}
"""The dtype that holds the bits of an element, by the size of that element."""
_COUNTING = {torch.int8, *_INTEGERS.values(), torch.half, torch.bfloat16, torch.float, torch.double}
"""The dtypes that a counter may have."""


def broadcast_at_start(buffers: Sequence[Tensor], comm: Communicator) -> None:
    """Broadcast `buffers` from worker 0, as DDP's constructor does. All ranks must call this.

    Raises:
        UserError: the workers have different buffers.
    """
    dense = [part for buffer in buffers for part in plain_parts(buffer) if part.numel()]
    sizes = comm.allgather_object([buffer.numel() for buffer in dense], _WHAT)
    if any(theirs != sizes[0] for theirs in sizes):
        raise UserError(
            "the model's buffers differ in number or size between workers. Create the same buffers "
            "on all workers, or pass broadcast_buffers=False to DDP."
        )
    broadcast_differing_(dense, comm, _WHAT)


def broadcast_now(module: nn.Module, ignored: Set[str], comm: Communicator) -> None:
    """Give the module worker 0's current buffers, as DDP would. All ranks must call this.

    A buffer is left alone if the workers do not all have it with the same shape and dtype.
    """
    present = _present(module, ignored)
    own = [f"{name} {buffer.dtype} {buffer.shape}" for name, buffer in present.items()]
    common = set(own).intersection(*comm.allgather_object(own, _WHAT))
    buffers = dict(zip(own, present.values(), strict=True))
    if common:
        # A buffer that was made in inference mode can be written only in that mode.
        with torch.inference_mode():
            broadcast_differing_([buffers[kind] for kind in sorted(common)], comm, _WHAT)


def _present(module: nn.Module, ignored: Set[str]) -> dict[str, Tensor]:
    found = buffers_of(module).items()
    return {name: buffer for name, buffer in found if name not in ignored and _is_plain(buffer)}


def follow_worker_0(
    module: nn.Module, notes: Notes, ignored: Set[str], slots: Slots | None = None
) -> Sender | Receiver:
    """Start keeping the buffers of `module` in sync with worker 0. They must be equal now.

    Args:
        ignored: the names of the buffers that each worker keeps to itself.
        slots: the rule's slots, if it has any. Only steps with a round are then counted.
    """
    buffers = _Buffers(module, ignored)
    if notes.comm.rank == 0:
        return Sender(buffers, notes, is_silent=slots is not None)
    return Receiver(buffers, notes, slots)


@dataclass
class _Look:
    """The buffer values recorded in one periodic check for changed buffers."""

    names: Sequence[str] = ()
    compared: dict[str, Tensor] = field(default_factory=dict)
    """The values of the buffers that are not in `snapshot`."""
    snapshot: Snapshot | None = None


class _Buffers:
    """This worker's buffers, together with the last known values of worker 0's buffers."""

    def __init__(self, module: nn.Module, ignored: Set[str]) -> None:
        self._module = weakref.ref(module)
        self._ignored = frozenset(ignored)
        self.known: dict[str, Tensor] = {}
        """Worker 0's last known values. They are never modified in place, so looks can share them.

        A meta tensor is a placeholder for initial values that were too large to copy.
        """
        self._checksums: dict[str, int] = {}
        """The checksums of the known values that are not stored on their buffer's device."""
        self.uncorrected = ""
        """The name of a buffer that changed only on this worker and has no copy to restore."""
        self._still: StillBuffers | None = None
        """A fingerprint of the buffers, set if the last look found all small buffers unchanged."""
        self._still_values: dict[str, Tensor] = {}
        self._names = BufferNames()
        present = self.present()
        tensors = [*present.values(), *module.parameters()]
        self.gpu = next(filter(is_gpu, (tensor.device for tensor in tensors)), None)
        # Insert the names before sorting by size, because their order sets the transfer order.
        self.known.update(present)
        total = 0
        for name, buffer in sorted(present.items(), key=lambda item: item[1].nbytes):
            total += buffer.nbytes
            if total <= _DEVICE_BYTES:
                self.known[name] = _copy(buffer)
                continue
            self._checksums[name] = local_checksum(buffer)
            if total <= _HOST_BYTES:
                self.known[name] = _copy(buffer.cpu())
            else:
                self.known[name] = torch.empty(buffer.shape, dtype=buffer.dtype, device="meta")

    def learn(self, name: str, value: Tensor) -> None:
        """Record a new value of one of worker 0's buffers."""
        self.known[name] = value
        self._checksums.pop(name, None)
        self._still = None

    def present(self) -> dict[str, Tensor]:
        """Return the module's current buffers, except ignored and unsupported ones."""
        module = self._module()
        return {} if module is None else _present(module, self._ignored)

    def look(self, step: int, skipped: Set[str] = frozenset()) -> _Look:
        """Record the current values of the buffers that are due for a check in this step."""
        includes_large = step == 1 or step % _LARGE_LOOK_STEPS == 0
        if self.gpu is not None and (look := self._look_later(skipped, includes_large)):
            return look
        values = self._look_now(skipped, includes_large)
        return _Look(list(values), values)

    def values_at(self, look: _Look) -> dict[str, Tensor]:
        """Return the buffer values that were recorded in a periodic check for changes.

        For an unchanged buffer, the result holds the same tensor object as `known`.
        """
        if look.snapshot is None:
            return look.compared
        values = dict(look.compared)
        for name, value in look.snapshot.items():
            # The checksum is only valid on the GPU, so compare with the CPU copy instead.
            self._checksums.pop(name, None)
            values[name] = self._value(name, value)
        return {name: values[name] for name in look.names}

    def _present_or_known(self) -> dict[str, Tensor]:
        module = self._module()
        present = {} if module is None else self._names.find(module, self.present)
        # A buffer that has vanished counts as empty, so that the others forget its last value.
        return dict.fromkeys(self.known, torch.empty(0, device="cpu")) | present

    def _look_later(self, skipped: Set[str], includes_large: bool) -> _Look | None:
        """Start copying the GPU buffers to the CPU asynchronously, to compare them later.

        Return None if the small buffers alone exceed the size limit.
        """
        due = {
            name: buffer
            for name, buffer in self._present_or_known().items()
            if name not in skipped and (includes_large or buffer.nbytes <= _LARGE_BYTES)
        }
        taken, total = {}, 0
        for name, buffer in sorted(due.items(), key=lambda item: item[1].nbytes):
            total += buffer.nbytes
            if total > _HOST_BYTES and buffer.nbytes <= _LARGE_BYTES:
                return None
            fits = total <= _HOST_BYTES and not self.known.get(name, buffer).is_meta
            if fits and is_gpu(buffer.device):
                taken[name] = buffer
        compared = {name: self._value(name, due[name]) for name in due if name not in taken}
        return _Look(list(due), compared, Snapshot(taken))

    def _look_now(self, skipped: Set[str], includes_large: bool) -> dict[str, Tensor]:
        module = self._module()
        large = None
        if self._still is not None and module is not None and not skipped:
            large = self._still.large_if_unchanged(module)
        if large is None:
            return self._look_at_each(skipped, includes_large=includes_large)
        if not includes_large:
            return self._still_values
        return self._still_values | {
            name: self._value(name, buffer) for name, buffer in large.items()
        }

    def _look_at_each(self, skipped: Set[str], *, includes_large: bool) -> dict[str, Tensor]:
        buffers = self._present_or_known()
        large = {name: buffer for name, buffer in buffers.items() if buffer.nbytes > _LARGE_BYTES}
        values = {}
        for name, buffer in buffers.items():
            if name not in skipped and (includes_large or name not in large):
                values[name] = self._value(name, buffer)
        self._still = None
        small = [name for name in buffers if name not in large]
        are_known = all(name in values and values[name] is self.known.get(name) for name in small)
        module = self._module()
        if module is not None and are_known and all(_has_view(buffers[name]) for name in small):
            self._still = StillBuffers(module, [bytes_of(buffers[name]) for name in small], large)
            self._still_values = {name: values[name] for name in small}
        return values

    def _value(self, name: str, buffer: Tensor) -> Tensor:
        if name not in self.known or not _are_alike(self.known[name], buffer):
            return _copy(buffer)
        if name in self._checksums:
            is_equal = local_checksum(buffer) == self._checksums[name]
        else:
            self.known[name] = self.known[name].to(buffer.device)
            is_equal = torch.equal(_words(self.known[name]), _words(buffer))
        return self.known[name] if is_equal else _copy(buffer)

    def correct(self, earlier: dict[str, Tensor]) -> None:
        """Apply worker 0's values to the local buffers that differed from them.

        `earlier` holds this worker's values from the step in which worker 0 had the known values.
        """
        if not earlier:
            return
        present = self.present()
        for name, own in earlier.items():
            buffer = present.get(name)
            theirs = self.known[name]
            if buffer is None or not (_are_alike(buffer, own) and _are_alike(buffer, theirs)):
                continue
            if theirs.is_meta:
                self.uncorrected = name
                continue
            before = buffer.detach() if own.is_meta else _moved(own, buffer.device)
            theirs = _moved(theirs, buffer.device)
            # A buffer that was made in inference mode can be written only in that mode.
            with torch.inference_mode(buffer.is_inference()):
                overwrite(buffer, _corrected(buffer.detach(), before, theirs))


@dataclass
class _Transfer:
    """An in-progress transfer of one buffer value from worker 0, possibly over several steps."""

    step: int
    """The step in which the value was recorded."""
    value: Tensor
    """The value being transferred, as a contiguous CPU tensor."""
    own: Tensor | None = None
    """The receiver's value at the same look."""
    done_bytes: int = 0

    @property
    def left_bytes(self) -> int:
        return self.value.nbytes - self.done_bytes

    def advance(self, most_bytes: int) -> Tensor:
        """Return a view of the next chunk of at most `most_bytes`, and mark it as transferred."""
        portion = bytes_of(self.value)[self.done_bytes : self.done_bytes + most_bytes]
        self.done_bytes += len(portion)
        return portion


def _next_portions(transfers: dict[str, _Transfer], allowance: int) -> list[Tensor]:
    """Choose which chunks of buffer data go into the next message, and mark them as transferred.

    Buffers of similar size share a queue (a *lane*), and the lanes split `allowance` bytes equally.
    A small buffer therefore never waits for a large buffer, and a large buffer is never starved.
    """
    lanes = defaultdict(list)
    for transfer in transfers.values():
        # The lanes end at 16 kB, 256 kB, 4 MB and so on.
        lane = (transfer.value.nbytes >> 11).bit_length() // 4
        lanes[lane].append(transfer)
    portions = []
    for number, lane in enumerate(sorted(lanes)):
        share = allowance // (len(lanes) - number)
        for transfer in lanes[lane]:
            if share and transfer.left_bytes:
                portion = transfer.advance(share)
                portions.append(portion)
                share -= len(portion)
                allowance -= len(portion)
    return portions


def _pop_complete(transfers: dict[str, _Transfer]) -> dict[str, _Transfer]:
    names = [name for name, transfer in transfers.items() if not transfer.left_bytes]
    return {name: transfers.pop(name) for name in names}


class Sender:
    """Runs on worker 0 and sends changed buffers to the other workers, a chunk per step.

    Each message (a *frame*) holds the byte allowance and the length of a header that lists the new
    transfers. Its payload is that header, followed by the chunks.
    """

    def __init__(self, buffers: _Buffers, notes: Notes, *, is_silent: bool) -> None:
        self._buffers = buffers
        self._notes = notes
        self._is_silent = is_silent
        self._receivers = notes.comm.others
        self._transfers: dict[str, _Transfer] = {}
        self._step = 0
        self._spent_bytes = 0
        """The number of bytes sent to each receiver so far."""
        self._has_warned = False
        self._background = Background()
        if buffers.gpu is not None and notes.comm.thread_multiple:
            self._background.start(buffers.gpu)
        self._is_sending = False

    def after_step(self, step: int, sent_bytes: int) -> str:
        """Send this step's buffer updates. Return a warning (at most once) or an empty string.

        Args:
            step: counts up from 1 without gaps. The number repeats if the rule ran no round.
            sent_bytes: the number of bytes that this worker's rule has sent so far.
        """
        if step == self._step:
            return ""
        if self._is_sending:
            self._is_sending = False
            self._background.wait()
        if not (_is_look(step) or self._transfers):
            return ""
        self._step = step
        look = self._buffers.look(step, self._transfers.keys()) if _is_look(step) else _Look()
        if self._is_silent:
            if not (self._buffers.known or look.names):
                return ""
            self._is_silent = False
            self._notes.send(self._receivers, step)
        # Copies on a GPU are only ordered with this thread's stream, so send those from here.
        if look.snapshot and not any(is_gpu(value.device) for value in look.compared.values()):
            self._is_sending = True
            self._background.run(self._send_frame, step, look, sent_bytes)
            return ""
        self._send_frame(step, look, sent_bytes)
        return self._warning(step)

    def _send_frame(self, step: int, look: _Look, sent_bytes: int) -> None:
        announcement = self._begin_transfers(step, look)
        allowance = max(self._allowance(step, sent_bytes) - len(announcement), 0)
        portions = _next_portions(self._transfers, allowance)
        body = b"".join([announcement, *(portion.numpy().data for portion in portions)])
        self._notes.send(self._receivers, [allowance, len(announcement)], body)
        self._spent_bytes += len(body)
        _pop_complete(self._transfers)

    def _begin_transfers(self, step: int, look: _Look) -> bytes:
        """Start a transfer for each changed buffer, and return a header that lists them."""
        entries = []
        known = self._buffers.known
        for name, value in self._buffers.values_at(look).items():
            if name not in known or value is not known[name]:
                self._buffers.learn(name, value)
                self._transfers[name] = _Transfer(step, value.cpu())
                entries.append([name, str(value.dtype).removeprefix("torch."), value.shape])
        # Compress the header, or the names of a deep model would exceed `_FLOOR_BYTES`.
        return zlib.compress(json.dumps(entries).encode()) if entries else b""

    def _allowance(self, step: int, sent_bytes: int) -> int:
        """Return how many bytes of buffer data may be sent to each worker in this step."""
        earned = int(sent_bytes * _SHARE / len(self._receivers))
        # The mean of all steps avoids a burst after a round of the rule.
        share = min(earned // step, earned - self._spent_bytes)
        if step <= _FIRST_STEPS:
            return max(share, _FIRST_FLOOR_BYTES)
        return max(share, _FLOOR_BYTES)

    def _warning(self, step: int) -> str:
        is_late = any(
            step - transfer.step >= _TRANSFER_STEPS for transfer in self._transfers.values()
        )
        if self._has_warned or not is_late:
            return ""
        self._has_warned = True
        sizes = {name: transfer.value.nbytes for name, transfer in self._transfers.items()}
        largest = max(sizes, key=sizes.__getitem__)
        return (
            "the buffers that changed on worker 0 are too large to send to the other workers "
            f"within {_TRANSFER_STEPS} steps (the largest is {largest}, "
            f"{sizes[largest] / 1000:,.0f} kB), so the buffers will stay out of sync for longer. "
            "Use the bsp rule if they must be identical, or pass broadcast_buffers=False to DDP if "
            "each worker can keep its own buffers."
        )

    def end(self) -> None:
        """Tell the other workers that no more buffer updates will be sent."""
        self._background.close()
        self._notes.send(self._receivers, None)


class Receiver:
    """Runs on all other workers and applies worker 0's buffer updates after a fixed delay."""

    def __init__(self, buffers: _Buffers, notes: Notes, slots: Slots | None) -> None:
        self._buffers = buffers
        self._notes = notes
        self._slots = slots
        self._transfers: dict[str, _Transfer] = {}
        self._looks: dict[int, _Look] = {}
        """This worker's values at each look whose frame it has not read yet."""
        self._repeated_steps = 0
        self._is_silent = slots is not None
        """Whether no message from worker 0 has been seen yet."""
        self._has_ended = False
        self._has_warned = False

    def after_step(self, step: int, sent_bytes: int) -> str:
        """Wait for the buffer updates that are due and apply them. Return a warning or ""."""
        if self._is_silent and self._looks:
            self._listen(step)
        if not self._is_silent and (self._looks or self._transfers):
            self._repeat(step - _DELAY_STEPS)
        if _is_look(step) and step not in self._looks and step > self._repeated_steps:
            self._looks[step] = self._buffers.look(step)
        if self._has_warned or not self._buffers.uncorrected:
            return ""
        self._has_warned = True
        return (
            f"the buffer {self._buffers.uncorrected} changed on this worker but not on worker 0, "
            "and it is too large to reset to worker 0's value as DDP would. Use the bsp rule if "
            "buffers must be identical, or pass broadcast_buffers=False to DDP if each worker can "
            "keep its own buffers."
        )

    def end(self) -> None:
        """Stop reading buffer updates from worker 0."""
        self._has_ended = True
        self._is_silent = False

    def _listen(self, step: int) -> None:
        """Check whether worker 0 has started sending buffers; if not, drop old local snapshots."""
        assert self._slots is not None
        while self._looks and (look := min(self._looks)) <= step - _DELAY_STEPS:
            # Worker 0 sends a step's buffer updates before it announces its next round.
            is_certain = not self._looks[look].names or self._slots.all_have_made(look + 1, _WHAT)
            for _, note in self._notes.arrived(_WHAT):
                self._end_silence(note.value, step)
                return
            if not is_certain:
                return
            del self._looks[look]

    def _end_silence(self, first_frame: int | None, step: int) -> None:
        if first_frame is None:
            self.end()
            return
        self._is_silent = False
        self._repeated_steps = first_frame - 1
        # A worker without buffers has not waited, and may have forgotten looks that have a frame.
        looks = filter(_is_look, range(first_frame, step))
        later = {look: values for look, values in self._looks.items() if look >= first_frame}
        self._looks = {look: _Look() for look in looks} | later

    def _repeat(self, last_step: int) -> None:
        """Read and apply worker 0's buffer updates up to and including `last_step`."""
        self._notes.poll()
        for due in range(self._repeated_steps + 1, last_step + 1):
            if not self._has_ended and (due in self._looks or self._transfers):
                # After skipped steps, worker 0 may be more than `_DELAY_STEPS` behind.
                if self._slots is not None and not self._slots.all_have_made(due, _WHAT):
                    break
                values = self._buffers.values_at(self._looks.pop(due, _Look()))
                self._read(self._notes.next(0, _WHAT), due, values)
            self._repeated_steps = due

    def _read(self, frame: Note, step: int, values: dict[str, Tensor]) -> None:
        """Apply worker 0's buffer update for `step`, comparing it with this worker's `values`."""
        if frame.value is None:
            self.end()
            return
        allowance, start = frame.value
        for name, dtype, shape in json.loads(zlib.decompress(frame.data[:start])) if start else ():
            value = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
            self._transfers[name] = _Transfer(step, value, values.get(name))
        for portion in _next_portions(self._transfers, allowance):
            portion.numpy().data[:] = frame.data[start : start + len(portion)]
            start += len(portion)
        known = self._buffers.known
        # A buffer without a transfer is unchanged on worker 0, but may have changed locally.
        unchanged = (values.keys() & known.keys()) - self._transfers.keys()
        earlier = {
            name: values[name] for name in sorted(unchanged) if values[name] is not known[name]
        }
        for name, transfer in _pop_complete(self._transfers).items():
            value = transfer.value
            if transfer.own is not None:
                earlier[name] = transfer.own
                if value.is_floating_point() and transfer.own.is_floating_point():
                    value = rounded(value, transfer.own.dtype)
            self._buffers.learn(name, value)
        self._buffers.correct(earlier)


def _corrected(now: Tensor, own: Tensor, theirs: Tensor) -> Tensor:
    """Return the buffer `now`, with worker 0's values wherever the two workers differed.

    `own` and `theirs` are this worker's and worker 0's values from the same earlier step. A counter
    that has changed since then is only moved forward.
    """
    # An element that was equal then needs no correction, however it has moved since.
    is_replaced = _bits(own) != _bits(theirs)
    if now.dtype in _COUNTING:
        # An integer value that has changed since may be a counter, so only let it catch up.
        is_counter = now != own
        if now.is_floating_point():
            for values in (now, own, theirs):
                is_counter &= values == values.round()
        catches_up = (own < now) & (now < theirs)
        is_replaced &= (catches_up | ~is_counter).reshape(-1)
    bits = torch.where(is_replaced, _bits(theirs), _bits(now))
    return bits.view(now.dtype).view(now.shape)


def _is_look(step: int) -> bool:
    # Many buffers are set in the first steps.
    return step in (1, 2, 4) or step % _LOOK_STEPS == 0


def _is_plain(buffer: Tensor) -> bool:
    """Return whether `buffer` is a regular tensor whose memory we can read and write directly."""
    is_lazy = nn.parameter.is_lazy(buffer)
    if is_lazy or buffer.is_meta or buffer.is_quantized or buffer.is_nested:
        return False
    # A subclass that wraps other tensors has no memory.
    if is_wrapper(buffer) or (buffer.numel() and not buffer.data_ptr()):
        return False
    strides = zip(buffer.shape, buffer.stride(), strict=True)
    is_expanded = any(length > 1 and stride == 0 for length, stride in strides)
    return not is_expanded


def _has_view(buffer: Tensor) -> bool:
    """Return whether the buffer's bytes can be viewed without making a copy."""
    return buffer.is_contiguous() and not (buffer.is_conj() or buffer.is_neg())


def _are_alike(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and one.dtype == other.dtype


def _moved(value: Tensor, device: torch.device) -> Tensor:
    if value.is_cpu and is_gpu(device):
        # Use pinned memory, because a copy from pageable memory may wait for the GPU.
        pinned = host_memory(value.numel(), value.dtype, device).view(value.shape)
        return pinned.copy_(value).to(device, non_blocking=True)
    return value.to(device)


def _copy(buffer: Tensor) -> Tensor:
    return buffer.detach().clone(memory_format=torch.contiguous_format)


def _bits(tensor: Tensor) -> Tensor:
    """Return the elements as integers, so that any dtype can be compared, and NaN equals NaN."""
    return bytes_of(tensor).view(_INTEGERS[tensor.element_size()])


def _words(tensor: Tensor) -> Tensor:
    """Return a tensor's raw bytes, viewed as int64 where possible for a faster comparison."""
    data = bytes_of(tensor)
    if not len(data) or len(data) % 8:
        return data
    if data.storage_offset() % 8:
        data = data.clone()
    return data.view(torch.int64)
