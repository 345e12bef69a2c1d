"""Check that weights and optimizer settings stay equal across workers in synchronous training.

The rule bsp only averages gradients. If a script changes weights, gradients or a learning rate with
values that only one worker has, the workers drift apart, and each trains a different model.

To detect this, each step's small all-reduce also sums f and f^2 for a few fingerprints f, which
gives the spread of f across the workers. The fingerprints are the position (step and batch), a sum
over the optimizer's hyperparameters, and a sum over a sliding window of every parameter. The
workers run a full comparison only if a spread is larger than rounding errors can explain.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from arignote.base.accelerator import Reading
from arignote.base.errors import UserError
from arignote.base.step_numbers import step_name
from arignote.comm.base import Communicator
from arignote.exchange.buffer_mean import all_equal
from arignote.replica.probe import Probe, flat_view
from arignote.session.entry_point import Advice

# These values are heuristics; only the cost that motivates `_PERIOD` was measured. See
# `test_averaging.py` and the drifting scripts in `tests/habits/composed/loops.py`.
_WINDOW = 2048
"""Every fingerprint covers parameters up to this size completely."""
_TURNS = 64
"""The maximum number of fingerprints needed to cover a larger parameter."""
_PERIOD = 4
"""After `_TURNS` updates, fingerprint only once per this many steps: it costs a small model 2%."""
_STALE = 16
"""After this many exchanges without a tracked optimizer step, backward takes a fingerprint."""
_SMALLEST = 1e-3
"""The minimum weight magnitude that is assumed when computing the rounding tolerance."""
_SETTINGS_TOLERANCE = 1e-5
_IMPLEMENTATION = frozenset(("fused", "foreach", "capturable", "differentiable"))
"""These settings do not change the update, and a script may choose them by the host's hardware."""
_WHAT = "the comparison of the workers' weights"
_USUAL_CAUSES = (
    "this usually happens when the script modifies weights or gradients differently on each "
    "worker, for example on only one worker, based on a worker's local batch{hint}, or using "
    "random numbers that are seeded differently on each worker"
)


class DriftCheck:
    """Detects workers that drift apart, using fingerprints of weights and hyperparameters."""

    def __init__(
        self,
        module: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        advice: Advice,
    ) -> None:
        self._mean = advice.mean_of_loss
        self._off = f" Note that {advice.without_drift_check}."
        self._usual_causes = _USUAL_CAUSES.format(hint=advice.manual_gradients)
        self._module = module
        self._optimizers = optimizers
        self._pattern = torch.empty(0)
        self._turn = 0
        """The number of fingerprints so far, which selects the next window."""
        self._age = 0
        """The number of exchanges since the last update."""
        self._step = 0
        self._updates = 0
        self._level = 0.0
        """The fingerprint of the optimizers' settings."""
        self._position = [0, 0]
        self._sums: Any = (0.0, 0.0)
        self._settings: list[tuple[int, int, str, float]] = []
        self.follow(())

    def follow(self, parameters: Sequence[torch.Tensor]) -> None:
        """Set the parameters that are compared across workers."""
        self._parameters = parameters
        self._probe = Probe(parameters, flat_view, keeps_views=True)
        self._rounding = min((torch.finfo(one.dtype).eps for one in parameters), default=0.0)

    def take(self, parameters: Sequence[torch.Tensor], step: int) -> None:
        """Fingerprint the weights and optimizer settings after an update, for the next exchange.

        During backward the weights may differ on purpose, as in sharpness-aware minimization.
        """
        if parameters is not self._parameters:
            self.follow(parameters)
        self._step = step
        self._age = 0
        self._updates += 1
        if self._updates > _TURNS and self._updates % _PERIOD:
            return
        self._settings = list(self._read_settings())
        # Use a different divisor for each setting, so that swapping two changes the sum.
        self._level = sum(_level(one[-1]) / math.sqrt(n) for n, one in enumerate(self._settings, 1))
        windows = [_window(flat, self._turn) for flat in self._probe.parts()]
        self._turn += 1
        sample = self._probe.join(windows).float()
        if self._pattern.shape != sample.shape or self._pattern.device != sample.device:
            self._pattern = _pattern(len(sample)).to(sample.device, non_blocking=True)
        sums = sample.dot(self._pattern), sample.dot(sample)
        if sample.is_cpu:
            self._sums = sums
        else:
            # Defer reading the sums to the next exchange, to avoid a GPU synchronization.
            self._sums = Reading(torch.stack(sums))

    def _read_settings(self) -> Iterator[tuple[int, int, str, float]]:
        for number, optimizer in enumerate(self._optimizers):
            for place, group in enumerate(optimizer.param_groups):
                for key in optimizer.defaults:
                    value = None if key in _IMPLEMENTATION else group.get(key)
                    # A setting may have several numbers, as Adam's betas do.
                    values = value if isinstance(value, tuple | list) else (value,)
                    for one in values:
                        is_number = isinstance(one, torch.Tensor) and one.numel() == 1
                        if is_number or isinstance(one, float | int):
                            yield number, place, key, float(one)

    def take_if_stale(self, parameters: Sequence[torch.Tensor], exchanges: int) -> None:
        """Take a fingerprint if the script updates weights without a tracked optimizer."""
        age = self._age
        if not self._optimizers or age >= _STALE:
            self.take(parameters, exchanges)
            # No optimizer has stepped, so the next pass must take a fingerprint too.
            self._age = age

    def numbers(self, step: int, batch: int) -> list[float]:
        """Return this worker's fingerprint values, to be summed in the step's all-reduce."""
        self._age += 1
        self._position = [step, batch]
        # `all_equal` needs an integer below 2**20.
        position = (step * 1021 + batch) % (1 << 20)
        settings = self._level
        sums = self._sums
        if isinstance(sums, Reading):
            sums = sums.get()
        weights, length = map(float, sums)
        self._sums = 0.0, 0.0
        return [position, position**2, settings, settings**2, weights, weights**2, length]

    def check(self, sums: Sequence[float], comm: Communicator) -> None:
        """Check the all-reduced fingerprints for drift. All ranks must call this.

        Raises:
            UserError: the workers have drifted apart.
        """
        position, positions, settings, settings_squared, weights, squares, length = sums
        workers = comm.size
        if not all_equal(position, positions, workers):
            self._compare_positions(comm)
        if not _spread(settings, settings_squared, workers) <= _SETTINGS_TOLERANCE / 8:
            self._compare_settings(comm)
        allowed = self._tolerance(self._rounding) * (length / workers) ** 0.5
        # Unlike `>`, this is also true for a NaN, which only some workers may have in the weights.
        if not _spread(weights, squares, workers) <= allowed:
            self._compare_weights(comm)

    def _tolerance(self, rounding: float) -> float:
        """Return the relative difference that rounding alone can cause between processor types."""
        return max(min(1e-5 + 2.4e-7 * self._step, 1e-3), 2 * rounding)

    def _compare_positions(self, comm: Communicator) -> None:
        everyone = comm.allgather_object(self._position, _WHAT)
        other = next(rank for rank, position in enumerate(everyone) if position != everyone[0])
        first = _describe_position(comm.peers[0].rank, *everyone[0])
        second = _describe_position(comm.peers[other].rank, *everyone[other])
        raise UserError(
            f"the workers are out of sync: {first}, but {second}. One of them skipped "
            "optimizer.step() or backward(), which also happens when the loss is a constant. "
            "Base the decision to skip a step on a value that is the same on all workers, such "
            f"as {self._mean}.{self._off}"
        )

    def _compare_settings(self, comm: Communicator) -> None:
        everyone = comm.allgather_object(self._settings, _WHAT)
        for rank, theirs in enumerate(everyone):
            for first, other in zip(everyone[0], theirs, strict=False):
                if first[:3] != other[:3] or not _is_close(first[3], other[3]):
                    number, place, key, value = first
                    raise UserError(
                        f"the workers have been out of sync since about {step_name(self._step)}: "
                        f"{key} in parameter group {place} of "
                        f"{type(self._optimizers[number]).__name__} is {value:g} on worker "
                        f"{comm.peers[0].rank}, but {other[3]:g} on worker "
                        f"{comm.peers[rank].rank}. Step every scheduler on all workers. If you "
                        f"use ReduceLROnPlateau, pass it {self._mean} instead of the local "
                        f"loss.{self._off}"
                    )

    def compare_now(self, parameters: Sequence[torch.Tensor], comm: Communicator, why: str) -> None:
        """Compare all weights across workers. All ranks must call this.

        If they differ, the error message gives `why` as the cause.
        """
        self.take(parameters, self._step)
        self._compare_weights(comm, why)

    def _compare_weights(self, comm: Communicator, why: str = "") -> None:
        why = (why or self._usual_causes).removesuffix(".")
        cause = why[0].upper() + why[1:]
        own = [_summary(flat) for flat in self._probe.parts()]
        everyone = comm.allgather_object(own, _WHAT)
        names = {id(parameter): name for name, parameter in self._module.named_parameters()}
        # The number of fingerprints needed to cover the largest parameter.
        cycle = min(_TURNS, -(-max(self._probe.lengths, default=0) // _WINDOW))
        for number, parameter in enumerate(self._parameters):
            scale, *first = everyone[0][number]
            for rank, theirs in enumerate(everyone):
                apart = max(abs(a - b) for a, b in zip(first, theirs[number][1:], strict=True))
                if apart > self._tolerance(torch.finfo(parameter.dtype).eps) * scale:
                    name = names.get(id(parameter), f"a tensor of shape {tuple(parameter.shape)}")
                    # The drift may have begun just after its window was last compared.
                    unseen_steps = 1 if parameter.numel() <= _WINDOW else cycle
                    if self._updates > _TURNS:
                        unseen_steps *= _PERIOD
                    since = step_name(max(self._step + 1 - unseen_steps, 1))
                    raise UserError(
                        f"the workers have been out of sync since about {since}: "
                        f"{name} differs between worker {comm.peers[0].rank} and worker "
                        f"{comm.peers[rank].rank}. {cause}.{self._off}"
                    )


def _describe_position(rank: int, step: int, batch: int) -> str:
    text = f"worker {rank} is at {step_name(step + 1)}"
    if batch:
        text += f" with batch {batch} of its epoch"
    return text


def _window(flat: torch.Tensor, turn: int) -> torch.Tensor:
    """Return the slice of a flat parameter that fingerprint number `turn` covers."""
    length = flat.numel()
    if length <= _WINDOW:
        return flat
    width = max(_WINDOW, -(-length // _TURNS))
    window_count = -(-length // width)
    # The last window overlaps the one before it, so that all have the same width.
    start = min((turn % window_count) * width, length - width)
    return flat[start : start + width]


def _pattern(length: int) -> torch.Tensor:
    """Return random signs that are the same on all workers."""
    generator = torch.Generator().manual_seed(0)
    signs = torch.randint(2, (length,), generator=generator, dtype=torch.float32, device="cpu")
    return signs.mul_(2).sub_(1)


def _summary(flat: torch.Tensor) -> list[float]:
    """Return a parameter's fingerprint: its largest window norm and two signed sums per window."""
    if not len(flat):
        return [1.0, 0.0]
    width = len(_window(flat, 0))
    patterns = _pattern(width).double().repeat(2, 1)
    patterns[1] *= torch.arange(width, device="cpu").sin()
    norm = _SMALLEST * math.sqrt(width)
    sums = []
    for window in torch.split(flat, width):
        values = window.cpu().double()
        finite = values.nan_to_num(0, 0, 0)
        norm = max(norm, float(finite.norm()))
        # As huge numbers, NaN and infinity compare equal only if all workers have them.
        sums += (patterns[:, : len(values)] @ values.nan_to_num(1e30, 1e30, 1e30)).tolist()
    return [norm, *sums]


def _level(value: float) -> float:
    """Map `value` to a logarithmic scale, so that differences measure relative change."""
    return math.asinh(value * 1e15) if math.isfinite(value) else 0.0


def _is_close(some: float, other: float) -> bool:
    return abs(_level(some) - _level(other)) <= _SETTINGS_TOLERANCE


def _spread(total: float, squares: float, workers: int) -> float:
    """Return the square root of the workers' summed squared deviations from their mean."""
    # The last term allows for the rounding error of the two sums.
    variance = squares - total**2 / workers - 1e-15 * squares
    if variance <= 0:
        return 0.0
    # A NaN arrives here too, and stays a NaN.
    return math.sqrt(variance)
