"""The MPI communicator, built on mpi4py, which loads the system's MPI library at run time.

Every collective starts with a small nonblocking all-reduce that we poll. So it can time out, and
the waiting workers can find out which ones are missing (`comm.watchdog`). The data is then sent
with MPI's faster blocking call, which a watchdog guards.
"""

from __future__ import annotations

import json
import os
import platform
import time
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.base import control, env_vars, failure
from arignote.base.errors import INSTALL_MPI, LostWorkerError, UserError
from arignote.base.segments import mapped_segments
from arignote.comm.base import Communicator, Peer, Request, ScalarsRequest
from arignote.comm.diagnosis import ANSWER_AFTER_SECONDS, Diagnosing, checksum
from arignote.comm.watchdog import StatusQueries, Watchdog

_SPIN_SECONDS = 0.0002
_YIELD_SECONDS = 0.01
_NAP_SECONDS = 0.0002
LARGEST_COUNT = 2**31 - 1
"""MPI counts are 32-bit integers, so larger buffers are sent in chunks."""
_PADDING = (0.0,) * 24
"""Pads small all-reduces to the same length, so that their first number can reveal workers that
call different collectives. With different lengths, MPI would raise an unhelpful error instead."""


def join_mpi(
    *, expected_size: int | None, timeout_seconds: float, by_srun: bool = False
) -> MPICommunicator:
    """Initialize MPI, and return a communicator for all processes in the job.

    Args:
        by_srun: whether the user has started the processes with srun.

    Raises:
        UserError: there is no MPI library, or the job's size is not what the launcher started.
    """
    control.mark(control.joining(env_vars.own_rank()))
    try:
        from mpi4py import MPI
    except (ImportError, RuntimeError) as error:
        raise UserError(
            f"MPI could not be loaded ({str(error).splitlines()[0]}). {INSTALL_MPI}"
        ) from None
    size = MPI.COMM_WORLD.Get_size()
    if size == 1:
        # Open MPI leaks the shared memory segment of a process that mpirun did not start.
        for segment in mapped_segments(os.getpid()):
            with suppress(OSError):
                segment.unlink()
    if by_srun and size != expected_size:
        raise UserError(
            f"srun started {expected_size} tasks, but MPI_COMM_WORLD has size {size}. Use `srun "
            f"--mpi=pmix` or whichever plugin in `srun --mpi=list` matches {_library()}, or launch "
            "with `arignote run` instead of srun."
        )
    if expected_size is not None and size != expected_size:
        raise UserError(
            f"{expected_size} workers were started, but MPI_COMM_WORLD has size {size}, because "
            f"mpirun and mpi4py use different MPI libraries (mpi4py loaded {_library()}). Run "
            "`arignote doctor`, or pass --set launch.mpirun=PATH to select the matching mpirun."
        )
    communicator = MPICommunicator(MPI.COMM_WORLD, timeout_seconds)
    control.mark(control.JOINED)
    return communicator


def _library() -> str:
    """Return the name and version of the MPI library."""
    from mpi4py import MPI

    first_line = MPI.Get_library_version().strip("\0 \n").splitlines()[0]
    return " ".join(first_line.split(",")[0].split())


class MPICommunicator(Diagnosing):
    """A communicator that wraps a duplicate of an mpi4py communicator and adds timeouts."""

    can_knock = True

    def __init__(self, comm: Any, timeout_seconds: float) -> None:
        from mpi4py import MPI

        self._mpi = MPI
        self.library = _library()
        self.timeout_seconds = timeout_seconds
        self.thread_multiple = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self.rank = comm.Get_rank()
        self._open: set[_Scalars] = set()
        self._watchdog = Watchdog(self._on_expiry, on_wait=self._inside)
        # Use duplicate communicators, so that our messages never match the user's receives.
        with self._watchdog.guard("the start of MPI", timeout_seconds):
            self._comm = comm.Dup()
            status = _MPIQueries(comm.Dup())
            everyone = self._comm.allgather(f"{platform.node()} {os.getpid()}")
        self.peers = tuple(
            Peer(rank, host, int(pid))
            for rank, (host, pid) in enumerate(line.rsplit(" ", 1) for line in everyone)
        )
        # Set this last: from now on, the watchdog's thread reads `peers` to name late workers.
        self._status = status

    def iallreduce_scalars(self, values: Sequence[float]) -> ScalarsRequest:
        return self._begin(len(values), values)

    def allreduce_scalars(
        self, values: Sequence[float], what: str, call: str = ""
    ) -> npt.NDArray[np.float64]:
        """Sum `values` across workers, with a checksum of `call` to detect mismatched calls."""
        return self._begin(checksum(call or what), values).wait(what)

    def barrier(self, what: str) -> None:
        if not self._poll(self._comm.Ibarrier().Test, what):
            self._name_missing(what)

    def _begin(self, kind: float, values: Sequence[float]) -> _Scalars:
        # Python's arrays are faster to create than NumPy's.
        mine = array("d", (kind, *values, *_PADDING[len(values) :]))
        total = mine[:]
        done = self._comm.Iallreduce(mine, total).Test
        request = _Scalars(mine, total, len(values), done, self._finish)
        # Keep a reference: MPI writes into this memory even if the caller drops the request.
        self._open.add(request)
        return request

    def _finish(self, request: _Scalars, what: str) -> npt.NDArray[np.float64]:
        """Poll the all-reduce until it is complete.

        Raises:
            UserError: other workers have called a different collective.
        """
        try:
            if not self._poll(request.done, what):
                self._name_missing(what)
        except self._mpi.Exception as error:
            if error.Get_error_class() != self._mpi.ERR_TRUNCATE:
                raise
            raise self._mismatch(what) from None
        self._open.discard(request)
        if request.total[0] != request.mine[0] * self.size:
            raise self._mismatch(what)
        return np.frombuffer(request.total, count=request.count, offset=8)

    def allreduce_(self, vector: torch.Tensor, what: str) -> None:
        """Call MPI_Allreduce in place; see `Communicator.allreduce_`."""
        with self._watchdog.guard(what, self.timeout_seconds):
            for piece in _pieces(vector.numpy() if vector.is_cpu else vector):
                self._comm.Allreduce(self._mpi.IN_PLACE, piece)

    def broadcast_(self, vector: torch.Tensor, what: str) -> None:
        self.synchronize(what)
        with self._watchdog.guard(what, self.timeout_seconds):
            for piece in self._buffers(vector.view(-1)):
                self._comm.Bcast(piece, root=0)

    def allgather_object(self, item: Any, what: str) -> list[Any]:
        """All-gather a JSON-serializable `item` by exchanging first the lengths, then the bytes."""
        text = json.dumps(item).encode()
        mine = np.frombuffer(text, dtype=np.uint8)
        lengths = np.zeros(self.size, dtype=np.int64)
        lengths[self.rank] = len(mine)
        request = self._begin(-checksum(what), lengths.tolist())
        lengths = request.wait(what).astype(np.int64)
        everything = np.empty(int(lengths.sum()), dtype=np.uint8)
        with self._watchdog.guard(what, self.timeout_seconds):
            self._comm.Allgatherv(mine, [everything, lengths])
        parts = np.split(everything, np.cumsum(lengths)[:-1])
        return [json.loads(part.tobytes()) for part in parts]

    def send(self, buffer: torch.Tensor, to: int, tag: int) -> Request:
        requests = [self._comm.Isend(one, to, tag) for one in self._buffers(buffer)]
        return _Message(requests, to, buffer)

    def knock(self, to: int, tag: int) -> Request:
        nothing = torch.empty(0, device="cpu")
        return _Message([self._comm.Issend(_bytes(nothing), to, tag)], to, nothing)

    def receive(self, buffer: torch.Tensor, source: int, tag: int) -> Request:
        requests = [self._comm.Irecv(one, source, tag) for one in self._buffers(buffer)]
        return _Message(requests, source, buffer)

    def _buffers(self, tensor: torch.Tensor) -> Sequence[Any]:
        """Return the bytes of a contiguous tensor, split to fit MPI's message size limit."""
        return _pieces(_bytes(tensor))

    def wait(self, requests: Sequence[Request], what: str) -> None:
        """Poll the requests until all of them are complete, and raise an error on timeout."""
        pending = list(requests)

        def all_done() -> bool:
            pending[:] = [request for request in pending if not request.done()]
            return not pending

        if not self._poll(all_done, what, [request.peer for request in requests]):
            self._name_late({request.peer for request in pending}, what)

    def probe(self, tag: int) -> int | None:
        """Return the sender of a pending message with `tag`, or None, using MPI_Iprobe."""
        status = self._mpi.Status()
        if not self._comm.Iprobe(self._mpi.ANY_SOURCE, tag, status):
            return None
        return int(status.Get_source())

    def split(self, color: int) -> Communicator:
        self.synchronize("the split of a communicator")
        with self._watchdog.guard("the split of a communicator", self.timeout_seconds):
            comm = self._comm.Split(color, self.rank)
            communicator = MPICommunicator(comm, self.timeout_seconds)
            # Keep the global ranks, so that error messages identify workers consistently.
            communicator.peers = tuple(self.peers[rank] for rank in comm.allgather(self.rank))
            communicator.step_seconds = self.step_seconds
            communicator.timeout_name = self.timeout_name
            communicator.link_rate = self.link_rate
            comm.Free()
        return communicator

    def close(self) -> None:
        """Free the duplicated MPI communicators. mpi4py finalizes MPI at interpreter exit."""
        with self._watchdog.guard("the end of the run", self.timeout_seconds):
            if self._status is not None:
                self._status.close()
            self._comm.Free()
        self._watchdog.close()

    def _poll(self, done: Callable[[], bool], what: str, peers: Sequence[int] = ()) -> bool:
        """Poll until `done`: spin first (most waits are short), then yield, then sleep.

        Return False if the timeout expires first.
        """
        begun = time.monotonic()
        while not done():
            waited = time.monotonic() - begun
            if waited < _SPIN_SECONDS and not self.yield_when_idle:
                continue
            if waited > ANSWER_AFTER_SECONDS:
                self.still_waiting(what, begun, peers)
            if waited > self.timeout_seconds:
                return False
            nap = max(_NAP_SECONDS, self.nap_seconds)
            time.sleep(0 if waited < _YIELD_SECONDS and not self.yield_when_idle else nap)
        self._waited(what, begun)
        return True

    def _inside(self, what: str, begun: float) -> None:
        """Handle status queries from the watchdog thread while a blocking MPI call is stalled."""
        # Only during long waits, because calls from a second thread slow MPI down.
        if self.thread_multiple and self._is_long(time.monotonic() - begun):
            self.still_waiting(what, begun)

    def _on_expiry(self, what: str) -> None:
        """Report the unresponsive workers and exit, when a blocking MPI call has timed out."""
        late = f"did not finish {what} within {self.timeout_seconds:g} s"
        message = (
            f"the workers {late}. A worker may be stuck, or MPI cannot connect the hosts. Run "
            "`arignote doctor` to test the hosts."
        )
        # The process must exit even if MPI fails to carry the status queries.
        with suppress(Exception):
            if self.thread_multiple and self._status is not None:
                here = self._here(what)
                names = self._names(set(range(self.size)) - here.keys())
                ranks = ", ".join(str(self.peers[rank].rank) for rank in sorted(here))
                message = (
                    f"{names or 'a worker or the network'} {late}, although all workers had "
                    f"started it (ranks waiting there: {ranks})"
                )
        failure.report_and_exit(LostWorkerError(message), self.rank)


class _MPIQueries(StatusQueries):
    """Asks other workers what they are waiting for, using a dedicated MPI communicator."""

    def __init__(self, comm: Any) -> None:
        super().__init__(comm.Get_rank(), comm.Get_size())
        self._comm = comm
        self._sent: list[Any] = []

    def _send(self, text: bytes, ranks: Sequence[int], tag: int) -> None:
        self._sent = [request for request in self._sent if not request.Test()]
        self._sent += [self._comm.Isend(text, rank, tag) for rank in ranks]

    def _arrived(self, tag: int) -> list[tuple[int, bytes]]:
        from mpi4py import MPI

        found, status = [], MPI.Status()
        while self._comm.Iprobe(MPI.ANY_SOURCE, tag, status):
            text = bytearray(status.Get_count(MPI.BYTE))
            self._comm.Recv(text, status.Get_source(), tag)
            found.append((status.Get_source(), bytes(text)))
        return found

    def close(self) -> None:
        super().close()
        self._comm.Free()


@dataclass(eq=False)
class _Scalars:
    """A pending all-reduce of scalars, with the memory that it reads and writes."""

    mine: array[float]
    total: array[float]
    count: int
    """The number of values that the caller passed. They follow the call ID in the buffers."""
    done: Callable[[], bool]
    finish: Callable[[_Scalars, str], npt.NDArray[np.float64]]

    def wait(self, what: str) -> npt.NDArray[np.float64]:
        return self.finish(self, what)


class _Message:
    """A pending MPI send or receive, with one request per chunk and a reference to the tensor."""

    def __init__(self, requests: list[Any], peer: int, tensor: torch.Tensor) -> None:
        self.peer, self._tensor, first = peer, tensor, requests[0]
        self.done: Callable[[], bool] = (
            first.Test if len(requests) == 1 else partial(type(first).Testall, requests)
        )


def _bytes(buffer: torch.Tensor) -> Any:
    """Return a flat byte view of a contiguous tensor that mpi4py accepts as a buffer."""
    if not buffer.numel():
        return np.empty(0, dtype=np.uint8)
    view = buffer.view(torch.uint8)
    view = view if view.ndim == 1 else view.view(-1)
    return view.numpy() if view.is_cpu else view


def _pieces(vector: Any) -> Sequence[Any]:
    """Split a vector into chunks if its length exceeds MPI's 32-bit count limit."""
    if len(vector) <= LARGEST_COUNT:
        return (vector,)
    step = LARGEST_COUNT // 2 + 1
    return [vector[start : start + step] for start in range(0, len(vector), step)]


class RawMean:
    """Averages `vector` (1-D, contiguous, CPU, float32) over all workers, in place.

    This is meant only for benchmarks: it makes a single MPI call and has no timeout.
    """

    def __init__(self, vector: torch.Tensor) -> None:
        from mpi4py import MPI

        # Only measurements use this communicator; all others are duplicates.
        comm = MPI.COMM_WORLD
        self._allreduce = comm.Allreduce
        self._in_place = MPI.IN_PLACE
        self._array = vector.numpy()
        self._buffer = [self._array, MPI.FLOAT]
        self._scale = np.float32(1 / comm.Get_size())

    def __call__(self) -> None:
        """Average the vector in place with one all-reduce and one multiplication."""
        self._allreduce(self._in_place, self._buffer)
        np.multiply(self._array, self._scale, out=self._array)
