"""A background thread that runs communication jobs while the worker computes."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any


class JobThread(threading.Thread):
    """A thread that runs submitted jobs in FIFO order. It starts when it is constructed."""

    def __init__(self, name: str, *, ends_after_error: bool = False) -> None:
        super().__init__(target=self._serve, name=name, daemon=True)
        self._ends_after_error = ends_after_error
        self._jobs = queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]()
        self._submitted = self._finished = 0
        self.is_stopped = False
        self.start()

    def submit(self, job: Callable[[], Any], future: Future[Any]) -> None:
        """Queue `job`, and store its result or exception in `future`. Not thread-safe."""
        self._submitted += 1
        self._jobs.put((job, future))

    def is_idle(self) -> bool:
        """Return whether all jobs, and the callbacks of their futures, have finished."""
        return self._submitted == self._finished

    def stop(self) -> None:
        """Ask the thread to exit after the queued jobs, without waiting for it."""
        self.is_stopped = True
        self._jobs.put(None)

    def _serve(self) -> None:
        for job, future in iter(self._jobs.get, None):
            try:
                future.set_result(job())
            except BaseException as error:
                future.set_exception(error)
                if self._ends_after_error:
                    return
            self._finished += 1
            # Otherwise the job's tensors would live until the next job starts.
            del job, future
