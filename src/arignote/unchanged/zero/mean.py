"""The mean of one engine's gradients over the hosts, with qsgd's route, timing and bits."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from arignote.base import internals, rule_names
from arignote.base.internals import deepspeed
from arignote.session.process import process
from arignote.unchanged.auto import trial
from arignote.unchanged.checks import stalls, unused
from arignote.unchanged.driver import Driver, given_bits, minimum_over
from arignote.unchanged.qsgd.choice import Choice
from arignote.unchanged.qsgd.route import Route
from arignote.unchanged.speedup.progress import Progress, progress
from arignote.unchanged.speedup.step_timer import meter
from arignote.unchanged.unsupported import refuse
from arignote.unchanged.zero import hosts, pieces
from arignote.unchanged.zero.drift import Drift


@internals.not_compiled
class Mean:
    """Averages an engine's gradients once in a step. It connects the workers at its first use."""

    def __init__(self, engine: Any) -> None:
        # A script may drop an engine to free its memory.
        self._engine = weakref.proxy(engine)
        self._device: torch.device = engine.device
        self._is_partitioned = deepspeed.has_partitions(engine.optimizer)
        # The measurement sends more than many steps of LoRA do, and fixed bits do not need it.
        bits = given_bits()
        self._choice = Choice(bits, None if bits else trial.measure_link)
        self._has_begun = False
        self._was_read = False
        """Whether the script has read the gradients since the last backward pass."""
        self._is_ready = False
        """Whether that reading has already averaged all that the next step will use."""

    def after_backward(self) -> None:
        """The partitions have got new gradients."""
        self._was_read = self._is_ready = False

    def before_reading(self) -> None:
        """The script asks for a whole gradient, which is the mean of all workers; collective."""
        if not self._was_read:
            self._of_partitions().divide_norms()
            self._was_read, self._is_ready = True, self._engine.is_gradient_accumulation_boundary()

    def before_step(self) -> None:
        """The optimizer is about to look at its partitions; collective."""
        if not self._is_ready:
            self._of_partitions()
        self.after_backward()
        self._count_step()

    def after_verdict(self) -> None:
        """The optimizer has decided whether it skips this step.

        The rounding spreads a NaN over its block, which may include padding and unused parameters.
        Nothing overwrites those, so they would let every later step overflow.
        """
        if self._engine.optimizer.overflow:
            deepspeed.Partitions(self._engine.optimizer).clear()

    def of_whole(self, gradients: Sequence[Any]) -> None:
        """Take the place of DeepSpeed's all-reduce, as under stage 0; collective."""
        if not all(isinstance(gradient, Tensor) for gradient in gradients):
            refuse("DeepSpeed with sparse gradients")
        self._average([gradients], self._engine.communication_data_type)
        self._count_step()

    def _of_partitions(self) -> deepspeed.Partitions:
        partitions = deepspeed.Partitions(self._engine.optimizer)
        if any(groups := partitions.gradients()):
            least = next(group for group in groups if group)[0].dtype
            if norms := self._average(groups, least, measures=partitions.is_offloaded):
                partitions.set_norms(norms)
            partitions.release()
        return partitions

    def _average(
        self, groups: Sequence[Sequence[Tensor]], least: torch.dtype, *, measures: bool = False
    ) -> list[Tensor]:
        @torch.no_grad()
        def average() -> list[Tensor]:
            if not self._has_begun:
                self._begin()
            driver = self._driver
            self._drift.before_step(self._engine.module)
            # DeepSpeed has not queued the update yet, so reading the timings does not wait for it.
            driver.choose()
            dtype = pieces.common_dtype(groups, least)
            with driver.timer.waiting():
                norms = self._averager.average_(groups, dtype, self._choice.bits, measures=measures)
            elements = sum(tensor.numel() for group in groups for tensor in group)
            workers = len(hosts.grid().own) if self._is_partitioned else 1
            driver.report.note(
                torch.empty((), dtype=dtype, device=self._device).expand(workers, elements)
            )
            driver.timer.end_pass(driver.report.sent_bytes)
            meter().note_pass(self._choice.settled)
            return norms

        return meter().timed("exchange", partial(hosts.together, stalls.PASS, average))

    def _begin(self) -> None:
        self._has_begun = True
        unused.note_training()
        meter().batch_counter.start()
        grid, device, workers = hosts.grid(), self._device, process().groups.workers
        if self._is_partitioned:
            route = Route(grid.peers, list(map(str, range(len(grid.ranks)))))
        else:
            # NCCL finds the fast way within a host itself.
            has_nccl = f"{device.type}:nccl" in dist.get_backend_config()
            within = None if has_nccl or len(grid.ranks) == workers.size else grid.host
            route = Route(dist.group.WORLD, [peer.host for peer in workers.peers], within)
        name = f"DeepSpeed({type(self._engine.module).__name__})"
        least, prints = minimum_over(dist.group.WORLD), workers.rank == 0
        self._driver = driver = Driver(name, route, device, self._choice, least, prints=prints)
        driver.warm_up()
        self._averager = pieces.Averager(route, driver.timer, device)
        self._drift = Drift(route.group, device)
        if rule_names.is_auto(rule_names.running_rule()):
            trial.stay(driver.report, "")

    def _count_step(self) -> None:
        """ZeRO calls the step of torch's optimizer for each group, so its hooks cannot count."""
        if self._has_begun:
            self._driver.estimate_speedup(takes_shares=False)
        meter().after_step(self)
        if (recorder := _recorder()) is not None:
            recorder.after_step(self._engine.basic_optimizer)


@cache
def _recorder() -> Progress | None:
    if (recorder := progress()) is not None:
        process().last_words.append(recorder.end)
    return recorder
