"""The `nccl` route, which averages GPU vectors with NCCL, within and between hosts.

One all-reduce of the whole flat vector, directly from the GPUs' memory. NCCL chooses the order of
summation, so the last digit may differ from other routes:

    sends 2 (p-1)/p * n values per worker, in the codec's format

fp16 and bf16 cast the vector first, and NCCL sums in that format. Values are first scaled by 1/p,
as in torch's own compression hook, so that a sum of float16 cannot overflow.

Theano-MPI's nccl32 and nccl16 work within one host and make one call per tensor; here it is one per
step.

The collectives run in a private torch.distributed process group, which leaves the default group to
the user and needs no configuration (see `rendezvous`). NCCL's network interface is chosen as for
DDP, and torch's watchdog terminates a worker whose collective times out.

Two NCCL communicators that run concurrently may deadlock (see `base/nccl_order.py`). A background
thread therefore shares the route's process group, and the caller must not use the route until that
thread has launched its jobs.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from datetime import timedelta
from operator import methodcaller
from typing import Any

from arignote.base import accelerator, internals, nccl_order
from arignote.base.devices import ACCELERATOR
from arignote.base.errors import ArignoteError, LostWorkerError, UserError
from arignote.base.internals.nccl import Backends, open_backend, set_timeout
from arignote.base.lazy import LazyModule, torch
from arignote.base.mpi_advice import OPT_OUT
from arignote.comm import nccl_setup, waiting
from arignote.comm.base import Communicator
from arignote.exchange.base import Codec, Route, State
from arignote.exchange.routes.rendezvous import open_store

dist: Any = LazyModule("torch.distributed")
_WIRE_DTYPES = {"fp16": "float16", "bf16": "bfloat16"}
_START = "NCCL initialization"


class NCCL(Route):
    """Averages vectors with NCCL collectives. Every worker needs its own GPU."""

    name = "nccl"
    codecs = ("fp32", "fp16", "bf16", "powersgd")
    why_not = (
        "NCCL sums the values without decoding them, and it cannot sum values in this codec's "
        "format"
    )
    devices = (ACCELERATOR,)
    device_reason = "every worker has its own GPU"
    shards = True
    needs_sync = False
    is_queued = True

    @classmethod
    def check_placement(cls, *, devices: Sequence[str], hosts: int) -> None:
        super().check_placement(devices=devices, hosts=hosts)
        # Devices without a number are assigned on their host, where `_check` compares them.
        numbered = [device for device in devices if device != ACCELERATOR]
        if hosts < 2 and len(numbered) > len(set(numbered)):
            raise UserError(
                "NCCL does not support two workers on the same GPU. Use the exchange ipc:fp32 or "
                "allreduce:fp32 instead."
            )

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self._groups: Any = None
        self._store: Any = None
        self._address = ""
        self._seconds_for_files: dict[torch.device, float] = {}
        self._is_in_thread = False
        self._check_library()

    def _check_library(self) -> None:
        """Raise a UserError on all workers unless each has a GPU and NCCL."""
        if self.comm.is_forwarded and self.comm.host_count > 1:
            raise UserError(
                "NCCL needs to open its own ports, but these hosts are connected only through "
                "the master port. Use the exchange auto or ring instead. If you trust the "
                f"network, you can also set {OPT_OUT}, which leaves all traffic unencrypted."
            )
        self.require_gpus(accelerator.why_none())
        missing = self.comm.allgather_object(not dist.is_nccl_available(), _START)
        if any(missing):
            raise UserError(
                f"PyTorch on {self.comm.peers[missing.index(True)]} was built without NCCL. Use "
                "the exchange allreduce:fp32 instead."
            )

    def connect(self, device: torch.device) -> None:
        """Check the GPUs and the network, and create the NCCL process group on first use."""
        if self._groups is not None or self.comm.size == 1:
            return
        self._check(device)
        line = f"{self.comm.peers[self.comm.rank]} is waiting for {_START}: {self._check_network()}"
        cause = ""
        try:
            self._store, self._address = open_store(self.comm, self.name)
            self._groups = Backends(self._store)
            with waiting.notice(line):
                nccl_order.follow_all()
                # Unlike `device`, the device of a tensor always has an index.
                self._group_on(torch.empty(0, device=device).device)
        except ArignoteError:
            raise
        except RuntimeError as error:
            cause = (
                f"NCCL failed to initialize on {self.comm.peers[self.comm.rank]}: {_cause(error)}"
            )
        try:
            cause = next(filter(None, self.comm.allgather_object(cause, _START)), "")
        except LostWorkerError as error:
            raise LostWorkerError(f"{cause}; {error}" if cause else str(error)) from None
        if cause:
            if self._groups is not None:
                self._groups.close(abort=True)
            self._groups = self._store = None
            raise UserError(
                f"{cause.removesuffix('.')}. Set NCCL_DEBUG=WARN for details, or set "
                "NCCL_SOCKET_IFNAME to select the network interface. To avoid NCCL, pass "
                "--exchange ring"
            )

    def for_thread(self, comm: Communicator) -> Route:
        other = copy.copy(self)
        # The copy has no store, so only the original route shuts down the process group.
        other.comm, other._store, other._is_in_thread = comm, None, True
        return other

    def sum_(self, values: torch.Tensor, what: str) -> None:
        """Replace a contiguous tensor by the sum over all workers."""
        self._run(values.device, what, lambda group: group.allreduce([values]))

    def own_slice(self, elements: int) -> slice:
        """Return this worker's slice in NCCL's reduce-scatter. The last slices may be shorter."""
        share = -(-elements // self.comm.size)
        start = min(self.comm.rank * share, elements)
        return slice(start, min(start + share, elements))

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        workers, wire = self.comm.size, vector
        if codec.name in _WIRE_DTYPES:
            wire = vector.mul(1 / workers).to(getattr(torch, _WIRE_DTYPES[codec.name]))
        self.sum_(wire, what)
        if wire is vector:
            vector.mul_(1 / workers)
        else:
            vector.copy_(wire)
        return 2 * (workers - 1) * wire.numel() * wire.element_size() // workers

    def reduce_scatter_(self, vector: torch.Tensor, what: str) -> int:
        """Reduce-scatter with NCCL, padding the vector to a multiple of the world size."""
        own, whole = self.own_slice(vector.numel()), self._padded(vector)
        part = whole.new_empty(whole.numel() // self.comm.size)
        self._run(vector.device, what, methodcaller(internals.REDUCE_SCATTER_METHOD, part, whole))
        torch.mul(part[: own.stop - own.start], 1 / self.comm.size, out=vector[own])
        return (self.comm.size - 1) * part.numel() * part.element_size()

    def all_gather_(self, vector: torch.Tensor, what: str) -> int:
        """All-gather with NCCL, padding the vector to a multiple of the world size."""
        own, whole = self.own_slice(vector.numel()), self._padded(vector)
        part = whole.new_zeros(whole.numel() // self.comm.size)
        part[: own.stop - own.start] = vector[own]
        self._run(vector.device, what, methodcaller(internals.ALL_GATHER_METHOD, whole, part))
        if whole is not vector:
            vector.copy_(whole[: vector.numel()])
        return (self.comm.size - 1) * part.numel() * part.element_size()

    def _padded(self, vector: torch.Tensor) -> torch.Tensor:
        rest = -vector.numel() % self.comm.size
        return torch.nn.functional.pad(vector, (0, rest)) if rest else vector

    def _run(self, device: torch.device, what: str, call: Callable[[Any], Any]) -> None:
        """Launch a collective. The current CUDA stream waits for it, but the CPU does not block."""
        self.connect(device)
        try:
            # A background job was already ordered after the other communicators when it started.
            if not self._is_in_thread:
                nccl_order.follow_all()
            group = self._group_on(device)
            # Over ssh, the extra timeout for fetching files changes during the run.
            if self.comm.seconds_for_files != self._seconds_for_files.get(device, 0):
                self._seconds_for_files[device] = self.comm.seconds_for_files
                set_timeout(group, timedelta(seconds=self.comm.longest_wait_seconds))
            call(group).wait()
        except RuntimeError as error:
            raise LostWorkerError(f"{self.name}: {what} failed: {_cause(error)}") from error

    def _check(self, device: torch.device) -> None:
        """Check that every worker has its own GPU. All ranks must call this."""
        self.require_gpus("" if device.type in self.devices else f"its tensors are on {device}")
        here = self.comm.peers[self.comm.rank].host
        names = self.comm.allgather_object(f"{accelerator.identity(device)} of host {here}", _START)
        for rank, name in enumerate(names):
            if name in names[:rank]:
                raise UserError(
                    "NCCL does not support two workers on the same GPU, but workers "
                    f"{names.index(name)} and {rank} both use {name}. Use the exchange ipc:fp32 "
                    "or allreduce:fp32 instead."
                )

    def _check_network(self) -> str:
        """Choose NCCL's network interface, and return advice to print if initialization hangs.

        All ranks must call this.

        Raises:
            UserError: NCCL is certain to fail, and would otherwise keep retrying for an hour.
        """
        if self.comm.host_count > 1:
            nccl_setup.choose_interface(self.comm, _START, uses_nccl=True)
            setup = nccl_setup.examine(self.comm, _START)
            for line in setup.certain:
                raise UserError(
                    f"NCCL cannot start, because {line.removesuffix('.')}. To avoid NCCL, pass "
                    "--exchange ring"
                )
            for line in setup.likely:
                return line
        return nccl_setup.advice_for_wait(self.comm)

    def _group_on(self, device: torch.device) -> Any:
        return self._groups.on(device, lambda store: self._open(store, self._address, device))

    def _open(self, store: Any, address: str, device: torch.device) -> Any:
        """Open the group, and run a first all-reduce so that NCCL connects now."""
        comm = self.comm
        group = open_backend(store, comm.rank, comm.size, comm.timeout_seconds, device)
        one = torch.ones(1, device=device)
        group.allreduce([one]).wait()
        if one.item() != self.comm.size:
            raise RuntimeError(
                f"a test all-reduce returned {one.item():g} instead of {self.comm.size}"
            )
        return group

    def close(self) -> None:
        """Shut down the group on all workers, then the store on worker 0."""
        if self._store is None:
            return
        self.comm.synchronize(f"the end of {self.name}")
        self._groups.close(abort=False)
        self._groups = None
        self.comm.synchronize(f"the end of {self.name}")
        self._store = None


def _cause(error: RuntimeError) -> str:
    """Return PyTorch's error message on a single line, without the C++ traceback."""
    return " ".join(str(error).partition("Exception raised from")[0].split())
