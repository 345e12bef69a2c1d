"""Average flat vectors across workers by combining an all-reduce algorithm (route) with a codec.

`auto` chooses the best lossless route for the workers' devices and hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from arignote.base import accelerator
from arignote.base.accelerator import SideStream
from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.base import Communicator, LinkRate
from arignote.comm.link_rate import find_link_rate
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.registry import ROUTES
from arignote.exchange.base import Codec, Route, State, size_text
from arignote.exchange.by_link import GPU_BUCKET, bucket_elements
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.routes.asa import ASA
from arignote.exchange.routes.ring import RingOrASA
from arignote.exchange.tree import TreeSum

type Shapes = "Sequence[Sequence[torch.Size]]"
CHUNK = 1 << 20
"""The number of elements copied to or from a device at a time."""
_WARM_UP_ELEMENTS = 4096


def open_exchange(
    spec: str | ExchangeSpec,
    comm: Communicator,
    device: torch.device | None = None,
    *,
    is_mixed: bool = False,
    measures_link: bool = True,
) -> Exchange:
    """Create the `Exchange` for a `route:codec` specification. All ranks must call this.

    Args:
        device: the device of the vectors; None means the CPU.
        is_mixed: whether only some of the workers have their vectors on a GPU.
        measures_link: whether the link's rate is measured, unless the user has set it.

    Raises:
        UserError: the exchange is unknown, or does not work for these workers.
    """
    if isinstance(spec, str):
        spec = ExchangeSpec(spec)
    is_known, device = device is not None, device or torch.device("cpu")
    if is_mixed:
        return _open_mixed(spec, comm)
    if spec.is_auto:
        exchange = _open_auto(comm, device)
    else:
        exchange = _open_named(spec, comm)
        if is_known:
            exchange.route.connect(device)
    exchange.is_on_gpus = accelerator.is_gpu(device)
    # Using the bandwidth changes the rounding, so skip it for a GPU route that the user chose.
    if exchange.route.follows_link and (spec.is_auto or device.type == "cpu"):
        exchange.route.link = find_link_rate(comm, may_measure=measures_link)
    return exchange


def _open_named(spec: ExchangeSpec, comm: Communicator) -> Exchange:
    codec = spec.codec_type(spec.options)
    exchange: Exchange = getattr(codec, "exchange_type", Exchange)(spec.route_type(comm), codec)
    return exchange


def _open_mixed(spec: ExchangeSpec, comm: Communicator) -> Exchange:
    """Create an exchange for a mix of GPU and CPU workers, which communicates in host memory."""
    spec = ExchangeSpec("asa") if spec.is_auto else spec
    if spec.route_type.name not in ("asa", "ring", "allreduce"):
        raise UserError(
            f"the route {spec.route_type.name} does not support a mix of GPU and CPU workers. Set "
            "--exchange to asa, ring or allreduce."
        )
    exchange = _open_named(spec, comm)
    exchange.is_mixed = True
    exchange.route.device_reason = "some workers have no GPU"
    return exchange


def candidates(comm: Communicator, device: torch.device) -> list[str]:
    """Return the all-reduce algorithms that `--exchange auto` tries, in order of preference.

    The last candidate always works.
    """
    if device.type != "cpu":
        # asa waits for more round trips than a ring.
        return ["nccl", "ipc", "allreduce", "asa" if comm.host_count == 1 else "ring"]
    if comm.host_count == 1:
        return ["shm", "asa"]
    # With several workers per host, hier sends less between hosts.
    return ["hier", "ring"] if comm.host_count < comm.size else ["ring"]


def _open_auto(comm: Communicator, device: torch.device) -> Exchange:
    refused: dict[str, str] = {}
    for name in candidates(comm, device):
        try:
            route = (RingOrASA if name == "ring" else ROUTES.load(name))(comm)
            # Some problems only appear here: workers in separate containers, or two on one GPU.
            route.connect(device)
            route.allocate(1, torch.float32, device)
            if name == "allreduce" and device.type not in route.devices:
                raise UserError(route.device_reason)
            break
        except UserError as error:
            refused[name] = str(error)
    exchange = Exchange(route, FP32())
    if refused:
        exchange.report["refused"] = refused
    return exchange


class Exchange:
    """Averages flat vectors in place over the workers of a communicator."""

    is_on_gpus = False
    """Whether all workers compute on GPUs."""
    is_mixed = False
    """Whether only some workers have GPUs. If so, no decision may depend on the local device."""
    factors_by_class = False
    """Whether to select factor layers as version 0.2.0 did, for runs that started on that version.
    """
    tree: TreeSum | None = None
    """With logical workers, this sums their gradients in place of `mean_`."""

    def __init__(self, route: Route, codec: Codec) -> None:
        self.route = route
        self._for_cpu = route if "cpu" in route.devices else ASA(route.comm)
        """The route for CPU vectors, which a model on a GPU may also have."""
        self.codec = codec
        self.report: dict[str, Any] = {}
        """Facts about the exchange for the event log."""
        self.traffic: tuple[int, int] | None = None
        """The number of layers sent as factors in the last step, and the bytes sent in that step.
        """
        self.announcement: dict[str, Any] | None = None
        """A rule that does its own communication sets this to the next result of `announce`."""
        self.has_thread = False
        """Whether a background thread also runs collectives, with timing that varies by worker."""
        self._has_announced = False
        self._prepared: list[torch.Tensor] = []
        self._states: dict[str, State] = {}
        self._staging: dict[torch.device, Staging] = {}

    @property
    def name(self) -> str:
        """The name in the syntax of `--exchange`: `route:codec[,option=value]`."""
        return f"{self.route.name}:{self.codec}"

    @property
    def link(self) -> LinkRate:
        """The bandwidth between hosts, used to choose bucket sizes and all-reduce algorithms."""
        return self.route.link

    @property
    def bucket_elements(self) -> int:
        """The minimum number of elements per bucket when communication overlaps with backward."""
        # A lossy codec's state and error depend on the buckets, so ignore the bandwidth for it.
        mbit = self.link.mbit if self.route.follows_link and self.codec.lossless else 0
        return GPU_BUCKET if mbit and self.is_on_gpus else bucket_elements(mbit)

    def resume_link(self, stored: int, *, same_workers: bool) -> bool:
        """Restore the bandwidth stored in a checkpoint, and return whether it changed."""
        if self.is_on_gpus and same_workers and not stored and self.link.mbit:
            # Up to version 0.5.0, GPUs ignored even a rate that was set.
            self.link.mbit, self.link.source = 0, ""
            return True
        return self.link.resume(stored, same_workers=same_workers)

    def announce(self) -> dict[str, Any]:
        """Return a one-time summary of the network traffic to log, or an empty dict."""
        if self.announcement is not None:
            own, self.announcement = self.announcement, {}
            return own
        if self._has_announced:
            return {}
        self._has_announced = True
        parts = [str(self.link)] if self.route.comm.host_count > 1 and self.link.source else []
        facts: dict[str, Any] = {"link_mbit": self.link.mbit}
        if self.traffic is not None:
            layers, sent = facts["factor_layers"], facts["step_bytes"] = self.traffic
            parts += ["1 layer is sent" if layers == 1 else f"{layers} layers are sent"]
            parts[-1] += " as sufficient factors"
            parts += [f"worker 0 sends {size_text(sent)} per step"]
        return {"message": " · ".join(parts), **facts} if parts else {}

    def prepare(self, vectors: Sequence[torch.Tensor], shapes: Shapes) -> None:
        """Register the vectors that will be averaged. All ranks must call this.

        Args:
            shapes: for each vector, the shapes of the tensors in it, in order.

        Raises:
            UserError: the codec's options are invalid for these vectors.
        """
        comm = self.route.comm
        for vector in vectors:
            self.codec.check(vector.numel())
            if vector.numel() and comm.size > 1 and not self.codec.lossless:
                self.codec.warm_up(min(vector.numel(), _WARM_UP_ELEMENTS), comm.size)
        self._prepared = list(vectors)
        on_device = [vector for vector in vectors if accelerator.is_gpu(vector.device)]
        if on_device and comm.size > 1:
            # Report the transfer path, which is the first thing to check if the exchange is slow.
            direct = self.route.reads(on_device[0], self.codec)
            how = "directly" if direct else "through pinned host memory"
            why = self.route.device_reason
            if not direct and self.route.reads(on_device[0], FP32()):
                why = f"the codec {self.codec.name} runs on the CPU"
            self.report["memory"] = f"{self.name} transfers GPU tensors {how} because {why}"
        elif vectors and self._for_cpu is not self.route:
            self.report["memory"] = (
                "the model is in CPU memory, so its tensors are exchanged with the asa route"
            )

    def mean_(
        self,
        vector: torch.Tensor,
        *,
        weight: float | None = None,
        what: str,
        synchronized: bool = False,
    ) -> int:
        """Replace `vector` with the mean of `weight * vector` across workers.

        All ranks must call this.

        Args:
            weight: this worker's sample count divided by the mean count. If all counts are equal,
                all workers pass None.
            what: names the operation in errors.
            synchronized: all workers have synchronized since they last changed `vector`, which
                saves a barrier.

        Returns:
            The number of bytes that this worker sent.
        """
        if self.route.comm.size == 1 or not vector.numel():
            return 0
        self.make_readable(vector, weight, what, synchronized=synchronized)
        is_double = vector.dtype == torch.float64 and self.codec.lossless
        dtype = torch.float64 if is_double else torch.float32
        route = self._for_cpu if vector.is_cpu else self.route
        if not route.reads(vector, self.codec):
            return self._through_host(vector, dtype, what)
        carried = vector if vector.dtype == dtype else vector.to(dtype)
        key = "no state" if self.codec.lossless else self._key(vector)
        wire_bytes = self._carry(carried, key, what)
        if carried is not vector:
            vector.copy_(carried)
        return wire_bytes

    def make_readable(
        self, vector: torch.Tensor, weight: float | None, what: str, *, synchronized: bool
    ) -> None:
        """Scale `vector` by `weight`, and synchronize the workers if the route requires it."""
        if weight is not None:
            vector.mul_(weight)
        if self.route.needs_sync and (weight is not None or not synchronized):
            self.route.comm.synchronize(what)

    def _through_host(self, vector: torch.Tensor, dtype: torch.dtype, what: str) -> int:
        """Exchange `vector` through host memory, converted to `dtype`."""
        in_chunks = self.codec.lossless and self.route.splittable and not self.is_mixed
        if vector.device not in self._staging:
            self._staging[vector.device] = Staging(vector.device)

        def exchange(chunk: torch.Tensor, part: slice) -> int:
            if in_chunks and self.route.needs_sync:
                # All workers must have copied the chunk to host memory.
                self.route.comm.synchronize(what)
            return self._carry(chunk, self._key(vector[part]), what)

        return self._staging[vector.device].through(vector, dtype, exchange, in_chunks=in_chunks)

    def _carry(self, carried: torch.Tensor, key: str, what: str) -> int:
        """Average the tensor `carried` in place, using the codec state stored under `key`."""
        route = self._for_cpu if carried.is_cpu else self.route
        if key not in self._states:
            self._states[key] = route.new_state(carried.numel(), self.codec)
        state = self._states[key]
        wire_bytes = route.mean_(carried, self.codec, state, what)
        state.rounds += 1
        return wire_bytes

    def _key(self, vector: torch.Tensor) -> str:
        """Return the key for a vector's codec state: `number.start.stop` if it was registered."""
        for number, whole in enumerate(self._prepared):
            start = (vector.data_ptr() - whole.data_ptr()) // whole.element_size()
            if vector.dtype == whole.dtype and 0 <= start < whole.numel():
                return f"{number}.{start}.{start + vector.numel()}"
        return f"other.{vector.dtype}.{vector.numel()}"

    def reason_not_to_shard(self, vectors: Sequence[torch.Tensor]) -> str:
        """Return why the optimizer update cannot be sharded across workers, or "" if it can."""
        if self.is_mixed:
            return "only some workers have a GPU"
        if not self.route.shards:
            return f"the route {self.route.name} does not support reduce-scatter"
        if not self.codec.lossless:
            return f"the codec {self.codec.name} is lossy and would also be applied to the weights"
        for vector in vectors:
            if vector.dtype not in (torch.float32, torch.float64):
                return f"the model's dtype is {vector.dtype}"
            if vector.device.type not in self.route.devices:
                return f"{self.route.name} cannot read {vector.device.type} memory"
        return ""

    def lossless(self) -> Exchange:
        """Return an exchange that uses the same route without compression."""
        return self if self.codec.lossless else self._alike(Exchange(self.route, FP32()))

    def _alike(self, other: Exchange) -> Exchange:
        other.is_on_gpus, other.is_mixed = self.is_on_gpus, self.is_mixed
        return other

    @property
    def sum_on_device_(self) -> Callable[[torch.Tensor, str], None] | None:
        """The route's asynchronous in-place all-reduce for GPU tensors, or None if it has none."""
        return getattr(self.route, "sum_", None) if self.route.comm.size > 1 else None

    def close(self) -> None:
        """Release the route's resources. All ranks must call this after the last all-reduce."""
        self.route.close()

    def for_thread(self, comm: Communicator) -> Exchange:
        """Return a copy for another thread that communicates over `comm` and shares codec state."""
        other = self._alike(type(self)(self.route.for_thread(comm), self.codec))
        other._prepared, other._states = self._prepared, self._states
        other.route.link = self.link
        return other

    def state_dict(self) -> dict[str, Any]:
        """Return the codec's state for each vector, or an empty dict for a lossless codec."""
        if self.codec.lossless:
            return {}
        return {key: vars(state).copy() for key, state in self._states.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the codec state that this rank saved in a run with the same world size."""
        # In place, because another thread's exchange may share it.
        self._states.clear()
        self._states.update({key: State(**fields) for key, fields in state.items()})


class Staging:
    """Stages GPU vectors through pinned host memory, for all-reduce algorithms that need CPU data.

    The copies run in chunks on two side streams. While one chunk is exchanged, later chunks are
    still being copied from the device, and earlier chunks are being copied back.

        device -> host      c0 c1 c2 c3
        route                  c0 c1 c2 c3
        host -> device            c0 c1 c2 c3
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._down, self._up = SideStream(device), SideStream(device)
        self._host: dict[torch.dtype, torch.Tensor] = {}
        """One buffer per dtype, shared by vectors of all lengths, since lengths may vary by step.
        """

    def through(
        self,
        vector: torch.Tensor,
        dtype: torch.dtype,
        exchange: Callable[[torch.Tensor, slice], int],
        *,
        in_chunks: bool,
    ) -> int:
        """Copy `vector` to host memory, call `exchange`, and copy the result back.

        Work queued on the current stream after this call waits for the last chunk.

        Args:
            dtype: the dtype in host memory.
            exchange: called with a chunk and its slice of `vector`; updates the chunk in place and
                returns the number of bytes sent.
            in_chunks: whether to split `vector` into chunks, so that copies and exchanges overlap.

        Returns:
            The sum of what `exchange` returned.
        """
        elements = vector.numel()
        if dtype not in self._host or len(self._host[dtype]) < elements:
            # Torch does not reuse pinned memory before a copy from it has ended.
            self._host[dtype] = accelerator.host_memory(elements, dtype, self._device)
        host = self._host[dtype]
        step = CHUNK if in_chunks else max(elements, 1)
        chunks = [slice(a, min(a + step, elements)) for a in range(0, elements, step)]
        self._down.follow()
        # Wait for the previous copy out of this buffer, even if its caller used another stream.
        with self._up.inside():
            self._down.follow()
        arrivals = [self._down.copy_(host[chunk], vector[chunk]) for chunk in chunks]
        wire_bytes = 0
        for chunk, arrival in zip(chunks, arrivals, strict=True):
            arrival.wait()
            wire_bytes += exchange(host[chunk], chunk)
            self._up.copy_(vector[chunk], host[chunk])
        self._up.join()
        return wire_bytes
