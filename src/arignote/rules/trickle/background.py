"""Work that must wait for a GPU, and therefore runs beside the thread that trains."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from arignote.base import accelerator
from arignote.base.lazy import torch


class Background:
    """Runs jobs in their order: at once, or after `start` in a thread."""

    def __init__(self) -> None:
        self._executor: ThreadPoolExecutor | None = None
        self._jobs: deque[Future[None]] = deque()

    def start(self, device: torch.device) -> None:
        """Run later jobs in a thread that uses this GPU."""
        self._executor = ThreadPoolExecutor(1, "trickle", accelerator.use, (device,))

    def run(self, job: Callable[..., None], *arguments: object) -> None:
        """Call `job` with these arguments, after all earlier jobs."""
        if self._executor is not None:
            try:
                self._jobs.append(self._executor.submit(job, *arguments))
                return
            except RuntimeError:
                # An executor takes no job in an exit handler, where a script's run ends.
                self.wait()
        job(*arguments)

    def wait(self) -> None:
        """Wait for all jobs, and raise the error of one that has failed."""
        while self._jobs:
            self._jobs.popleft().result()

    def close(self) -> None:
        """End the thread."""
        self.wait()
        if self._executor is not None:
            self._executor.shutdown()
