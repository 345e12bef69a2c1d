"""The `Work` handles of the "arignote" backend, and the queue that runs operations in order."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, TimeoutError
from contextlib import ExitStack, nullcontext
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from arignote.base import accelerator
from arignote.base.accelerator import Mark, SideStream
from arignote.base.errors import LostWorkerError, UserError
from arignote.base.internals import not_compiled
from arignote.base.internals.backend import below_autograd
from arignote.base.internals.ddp import observable_wait
from arignote.comm.group import GroupCommunicator, Message
from arignote.comm.jobs import JobThread
from arignote.torch_backend.like_nccl import track_future

if TYPE_CHECKING:
    # Torch's stubs have overloads that only its C++ classes offer.
    class _Work: ...
else:
    _Work = dist.Work

type Callback = Callable[[BaseException | None], object]
_COMM_ERROR = 2
"""The value of `WorkResult.COMM_ERROR`."""


@not_compiled
class Completed(_Work):
    """A `Work` handle for an operation that has already completed.

    Args:
        result: the tensors that the operation changes.
    """

    is_like_nccl = False
    """Whether the script expects NCCL to run the operation."""

    def __init__(self, result: Sequence[Tensor] = ()) -> None:
        _Work.__init__(self)
        self.tensors = result

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return True immediately, because the operation has already completed."""
        return True

    def is_completed(self) -> bool:
        return True

    def is_success(self) -> bool:
        """Return True unless the operation has failed, even if it is still running (as in Gloo)."""
        return self.exception() is None

    def exception(self) -> BaseException | None:
        return None

    def synchronize(self) -> None:
        """Wait for the operation to complete, like `wait`."""
        self.wait()

    def result(self) -> list[Tensor]:
        """Wait for the operation, and return its tensors."""
        self.wait()
        return list(self.tensors)

    def block_current_stream(self) -> None:
        """Make the current stream wait for the operation. Unlike with NCCL, the host waits too."""
        self.wait()

    def when_done(self, callback: Callback) -> None:
        """Call `callback` with the operation's error, or with None, once it has ended."""
        callback(self.exception())

    def _watch(self, callback: Callback) -> None:
        """Like `when_done`, and make sure that the operation ends without a call of `wait`."""
        self.when_done(callback)

    def get_future(self) -> Any:
        """Return a future that resolves to the output tensors when the operation completes."""
        result, errors = self.tensors, list[BaseException | None]()
        # With devices, a stream that waits for a callback's future also waits for its kernels.
        devices: Any = [*{one.device for one in result if accelerator.is_gpu(one.device)}]
        future: Any = torch.futures.Future(devices=devices)

        # C++ sees an error only if it is raised in a `then` callback.
        def finish(_: object) -> list[Tensor]:
            if error := errors.pop():
                raise error
            return list(result)

        def end(error: BaseException | None) -> None:
            errors.append(error)
            # The callbacks inherit the current device, which is GPU 0 in a background thread.
            with accelerator.using(devices[0]) if devices else nullcontext():
                future.set_result(None)

        following = future.then(finish)
        if self.is_like_nccl:
            track_future(following)
        self._watch(end)
        return following

    def get_future_result(self) -> Any:
        """Return a future of the operation's `WorkResult` code, which is 0 on success."""
        future: Any = torch.futures.Future()
        self._watch(lambda error: future.set_result(_COMM_ERROR if error else 0))
        return future


_DONE = Completed()


@not_compiled
class Queued(Completed):
    """A `Work` handle for an operation that runs in the background thread of a `WorkQueue`."""

    def __init__(self, job: Future[None], result: Sequence[Tensor], thread: JobThread) -> None:
        super().__init__(result)
        self._job, self._thread = job, thread

    @observable_wait
    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for the operation and raise its error, if any. You can retry after a timeout."""
        if threading.current_thread() is self._thread and not self._job.done():
            raise UserError(
                "a callback is waiting for an operation that can only run after the callback "
                "returns. Move the wait() call out of the callback."
            )
        seconds = timeout.total_seconds() if timeout else None
        try:
            self._job.result(seconds)
        except TimeoutError:
            raise LostWorkerError(
                f"Operation timed out! It did not finish within the {seconds:g} s timeout passed "
                "to wait()."
            ) from None
        return True

    def is_completed(self) -> bool:
        return self._job.done()

    def exception(self) -> BaseException | None:
        return self._job.exception() if self._job.done() else None

    def when_done(self, callback: Callback) -> None:
        self._job.add_done_callback(lambda job: callback(job.exception()))


@not_compiled
class _Polled(Completed):
    """A `Work` handle for an operation that may end only while a thread waits for it."""

    def _watch(self, callback: Callback) -> None:
        def wait() -> None:
            try:
                self.wait()
            except Exception as error:
                callback(error)
            else:
                callback(None)

        if self.is_completed():
            wait()
        else:
            threading.Thread(target=wait, name="arignote", daemon=True).start()


@not_compiled
class Transfer(_Polled):
    """A `Work` handle for a point-to-point send or receive.

    Args:
        what: a description of the transfer for error messages.
        seconds: the default timeout of `wait`.

    Attributes:
        earlier: the waits for other operations that `wait` runs first (`like_nccl.py`).
    """

    def __init__(
        self, comm: GroupCommunicator, message: Message, tensor: Tensor, what: str, seconds: float
    ) -> None:
        super().__init__([tensor])
        self._comm, self._message, self._what, self._seconds = comm, message, what, seconds
        self.earlier: list[Callable[[float], object]] = []

    @observable_wait
    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for the transfer and raise its error, if any. You can retry after a timeout."""
        seconds = timeout.total_seconds() if timeout else self._seconds
        for wait in self.earlier:
            wait(seconds)
        self._comm.wait_for_message(self._message, self._what, seconds)
        return True

    def is_completed(self) -> bool:
        return self._message.done()

    def exception(self) -> BaseException | None:
        return self._message.error

    def source_rank(self) -> int:
        """Return the sender's rank in the group; -1 while it is unknown."""
        return -1 if self._message.peer is None else self._message.peer

    _source_rank = source_rank


@not_compiled
class Batch(_Polled):
    """A `Work` handle for the operations that were started within one coalescing context."""

    def __init__(self, works: Sequence[Completed]) -> None:
        super().__init__([one for work in works for one in getattr(work, "tensors", ())])
        self._works = works

    @observable_wait
    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for each operation and raise the first error, if any."""
        for work in self._works:
            work.wait(timeout or timedelta(0))  # NCCL's handles do not accept None.
        return True

    def is_completed(self) -> bool:
        return all(work.is_completed() for work in self._works)

    def exception(self) -> BaseException | None:
        return next(filter(None, (work.exception() for work in self._works)), None)


def _run_on_devices(
    job: Callable[[], None], ready: Mapping[torch.device, Mark], streams: Sequence[SideStream]
) -> None:
    """Run `job` on `streams` (or the current streams) after each device's event in `ready`."""
    with ExitStack() as contexts:
        for stream in streams:
            contexts.enter_context(stream.inside())
        contexts.enter_context(accelerator.using(next(iter(ready))))
        for mark in ready.values():
            mark.precede()
        job()
        # Any other stream may now read the results, and overwrite or reuse the inputs.
        for device in ready:
            accelerator.wait_for_stream(device)


class WorkQueue:
    """Runs the operations of a group one by one, in the order in which they were started.

    Operations started by a callback (`future.then`) run immediately. On every rank, they therefore
    run before the script's next operation, whether or not the future had already completed.

    Args:
        comm: the group's communicator, if it has several members.
        seconds: the default timeout of an operation.
    """

    def __init__(self, comm: GroupCommunicator | None, seconds: float) -> None:
        self._comm = comm
        self.seconds = seconds
        self._thread: JobThread | None = None
        self._stream_of = cache(SideStream)
        self._submit_lock, self._run_lock = threading.Lock(), threading.Lock()
        self._earlier_error = ""
        """The error of an earlier operation, after which the members' messages no longer match."""

    def run(
        self,
        job: Callable[[], None],
        result: Sequence[Tensor],
        options: Any = None,
        inputs: Sequence[Tensor] = (),
    ) -> Completed:
        """Queue `job` for the background thread, and return its `Work` handle.

        The job runs inline if a callback starts it, or if it is blocking and the queue is empty.

        Args:
            result: the tensors that the job changes.
            options: torch's options, such as `AllreduceOptions`.
            inputs: the tensors that the job only reads, which may lie on other devices.
        """
        if devices := {one.device: None for one in (*result, *inputs) if not one.is_cpu}:
            # On the default stream, the job's copies would queue behind the backward pass. But a
            # sparse result gets new memory, which a side stream could reuse while it is being read.
            is_sparse = any(one.is_sparse for one in result)
            streams = [] if is_sparse else list(map(self._stream_of, devices))
            job = partial(_run_on_devices, job, {one: Mark(one) for one in devices}, streams)
        seconds, waits = self.seconds, False
        if options is not None:
            given = options.timeout.total_seconds()
            seconds, waits = given if given > 0 else seconds, not getattr(options, "asyncOp", True)
        thread = self._thread
        in_thread = thread is not None and threading.current_thread() is thread
        if in_thread or (waits and (thread is None or thread.is_idle())):
            self._execute(job, seconds, in_thread)
            return Completed(result) if result else _DONE
        future: Future[None] = Future()
        with self._submit_lock:
            if self._thread is not None and self._thread.is_stopped:
                # Another thread may be closing the queue, and its jobs must finish first.
                self._thread.join()
                self._thread = None
            thread = self._thread = self._thread or JobThread("arignote")
            thread.submit(partial(self._execute, job, seconds, in_thread=True), future)
        return Queued(future, result, thread)

    def _execute(self, job: Callable[[], None], seconds: float, in_thread: bool) -> None:
        with self._run_lock, below_autograd():
            if self._earlier_error:
                raise LostWorkerError(
                    f"an earlier operation on this process group failed: {self._earlier_error}"
                )
            if self._comm is not None:
                self._comm.timeout_seconds, self._comm.yield_when_idle = seconds, in_thread
            try:
                job()
            except UserError:
                raise  # Every member raises it, so the group stays usable.
            except BaseException as error:
                self.fail(error)
                raise
            finally:
                if self._comm is not None:
                    self._comm.yield_when_idle = False

    def marker(self) -> Completed:
        """Return a handle that completes after the queued operations and their callbacks."""
        is_idle = self._thread is None or self._thread.is_idle()
        return _DONE if is_idle else self.run(lambda: None, [])

    def fail(self, error: BaseException) -> None:
        """Make all subsequent operations fail, reporting `error` as the cause."""
        self._earlier_error = self._earlier_error or str(error) or type(error).__name__

    def abort(self) -> None:
        """Make the running operation and all later ones fail instead of waiting for other ranks."""
        self._earlier_error = self._earlier_error or "the group was aborted"
        if self._comm is not None:
            self._comm.aborted = True

    def release(self, seconds: float | None = None) -> None:
        """Close the queue and then its communicator."""
        self.close(seconds)
        if self._comm is not None:
            self._comm.close()

    def close(self, seconds: float | None = None) -> None:
        """Wait for pending operations and stop the thread. A later operation restarts the thread.

        Args:
            seconds: the time after which the remaining operations are aborted.
        """
        thread = self._thread
        if thread is None:
            return
        with self._submit_lock:
            thread.stop()
        if thread is not threading.current_thread():
            thread.join(seconds)
            if thread.is_alive() and not thread.is_idle():
                self.abort()
            thread.join()
