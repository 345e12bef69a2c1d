"""A background thread for `trickle` jobs that wait for the GPU, so training does not block."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from arignote.base import accelerator
from arignote.base.lazy import torch


class Background:
    """Runs jobs in order: inline by default, or in a background thread after `start`."""

    def __init__(self) -> None:
        self._executor: ThreadPoolExecutor | None = None
        self._jobs: deque[Future[None]] = deque()

    def start(self, device: torch.device) -> None:
        """Run all later jobs in a background thread whose current device is `device`."""
        self._executor = ThreadPoolExecutor(1, "trickle", accelerator.use, (device,))

    def run(self, job: Callable[..., None], *arguments: object) -> None:
        """Call `job` with these arguments, after all earlier jobs."""
        if self._executor is not None:
            try:
                self._jobs.append(self._executor.submit(job, *arguments))
                return
            except RuntimeError:
                # Executors reject new jobs in exit handlers, which is where a script's run ends.
                self.wait()
        job(*arguments)

    def wait(self) -> None:
        """Wait for all submitted jobs, and re-raise the exception if a job failed."""
        while self._jobs:
            self._jobs.popleft().result()

    def close(self) -> None:
        """Wait for all jobs and shut down the thread."""
        self.wait()
        if self._executor is not None:
            self._executor.shutdown()
