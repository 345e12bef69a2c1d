"""An exchange averages flat vectors over the workers, with a route, a codec and the codec's state.

`auto` chooses the best lossless route for the workers' devices and hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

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

Shapes: TypeAlias = "Sequence[Sequence[torch.Size]]"
CHUNK = 1 << 20
"""Elements copied to or from a device at a time."""
_WARM_UP_ELEMENTS = 4096


def open_exchange(
    spec: str | ExchangeSpec,
    comm: Communicator,
    device: torch.device | None = None,
    *,
    is_mixed: bool = False,
    measures_link: bool = True,
) -> Exchange:
    """Open the exchange given by `spec`, as for `--exchange`; collective.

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
    # A rate changes the rounding, so a route that the user has named for GPUs goes without one.
    if exchange.route.follows_link and (spec.is_auto or device.type == "cpu"):
        exchange.route.link = find_link_rate(comm, may_measure=measures_link)
    return exchange


def _open_named(spec: ExchangeSpec, comm: Communicator) -> Exchange:
    codec = spec.codec_type(spec.options)
    exchange: Exchange = getattr(codec, "exchange_type", Exchange)(spec.route_type(comm), codec)
    return exchange


def _open_mixed(spec: ExchangeSpec, comm: Communicator) -> Exchange:
    """Open an exchange for workers of which only some have a GPU: all work in host memory."""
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
    """Return the routes that `auto` tries, best first; the last one always works."""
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
    """Whether only some do. Then no choice may depend on a worker's own device."""
    factors_by_class = False
    """Whether only the layers of version 0.2.0 send factors, because the run began with it."""
    tree: TreeSum | None = None
    """With logical workers, it adds their gradients instead of `mean_`."""

    def __init__(self, route: Route, codec: Codec) -> None:
        self.route = route
        self._for_cpu = route if "cpu" in route.devices else ASA(route.comm)
        """The route of vectors in host memory, which a model on a GPU may have too."""
        self.codec = codec
        self.report: dict[str, Any] = {}
        """Facts about the exchange for the event log."""
        self.traffic: tuple[int, int] | None = None
        """The layers that traveled as factors in the last step, and the bytes that it sent."""
        self.announcement: dict[str, Any] | None = None
        """A rule that sends messages of its own puts here what `announce` is to say next."""
        self.has_thread = False
        """Whether a background thread exchanges too, at times that differ between the workers."""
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
        """The rate between the hosts, which buckets, routes and factors follow."""
        return self.route.link

    @property
    def bucket_elements(self) -> int:
        """The minimum number of elements in a bucket of the overlap."""
        # The state and the error of a lossy codec depend on the buckets, so they follow no link.
        mbit = self.link.mbit if self.route.follows_link and self.codec.lossless else 0
        return GPU_BUCKET if mbit and self.is_on_gpus else bucket_elements(mbit)

    def resume_link(self, stored: int, *, same_workers: bool) -> bool:
        """Take the rate of a checkpoint, as `LinkRate.resume` does; return whether it changed."""
        if self.is_on_gpus and same_workers and not stored and self.link.mbit:
            # Up to version 0.5.0, GPUs ignored even a rate that was set.
            self.link.mbit, self.link.source = 0, ""
            return True
        return self.link.resume(stored, same_workers=same_workers)

    def announce(self) -> dict[str, Any]:
        """After the first step, say once what crosses the network; empty if nothing does."""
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
        """Register the vectors that will be exchanged, whole or in parts; collective.

        Args:
            shapes: for each vector, the shapes of the tensors in it, in order.

        Raises:
            UserError: the codec's options do not fit them.
        """
        comm = self.route.comm
        for vector in vectors:
            self.codec.check(vector.numel())
            if vector.numel() and comm.size > 1 and not self.codec.lossless:
                self.codec.warm_up(min(vector.numel(), _WARM_UP_ELEMENTS), comm.size)
        self._prepared = list(vectors)
        on_device = [vector for vector in vectors if accelerator.is_gpu(vector.device)]
        if on_device and comm.size > 1:
            # The first thing to check when exchanging a GPU's gradients is slow.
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
        """Replace `vector` by the mean over workers of weight * vector; collective.

        Args:
            weight: this worker's samples / the mean over the workers; None, on all workers, if
                all have the same number.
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
        """Multiply `vector` by `weight`, and wait for all workers if the route reads in place."""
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
        """Average `carried`: the vector `key`, or a copy in a dtype that route and codec accept."""
        route = self._for_cpu if carried.is_cpu else self.route
        if key not in self._states:
            self._states[key] = route.new_state(carried.numel(), self.codec)
        state = self._states[key]
        wire_bytes = route.mean_(carried, self.codec, state, what)
        state.rounds += 1
        return wire_bytes

    def _key(self, vector: torch.Tensor) -> str:
        """The key of its codec state: `number.start.stop` for a part of a prepared vector."""
        for number, whole in enumerate(self._prepared):
            start = (vector.data_ptr() - whole.data_ptr()) // whole.element_size()
            if vector.dtype == whole.dtype and 0 <= start < whole.numel():
                return f"{number}.{start}.{start + vector.numel()}"
        return f"other.{vector.dtype}.{vector.numel()}"

    def reason_not_to_shard(self, vectors: Sequence[torch.Tensor]) -> str:
        """Why workers cannot update slices of these vectors; empty if they can."""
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
        """The same route with full precision, for vectors without error feedback."""
        return self if self.codec.lossless else self._alike(Exchange(self.route, FP32()))

    def _alike(self, other: Exchange) -> Exchange:
        other.is_on_gpus, other.is_mixed = self.is_on_gpus, self.is_mixed
        return other

    @property
    def sum_on_device_(self) -> Callable[[torch.Tensor, str], None] | None:
        """What sums a small tensor on a GPU in place, without a wait; None if the route cannot."""
        return getattr(self.route, "sum_", None) if self.route.comm.size > 1 else None

    def close(self) -> None:
        """Free the route's resources; collective, after the last round."""
        self.route.close()

    def for_thread(self, comm: Communicator) -> Exchange:
        """The same exchange for another thread, over `comm` (same workers); shares the state."""
        other = self._alike(type(self)(self.route.for_thread(comm), self.codec))
        other._prepared, other._states = self._prepared, self._states
        other.route.link = self.link
        return other

    def state_dict(self) -> dict[str, Any]:
        """The codec's state by vector; empty if it is lossless."""
        if self.codec.lossless:
            return {}
        return {key: vars(state).copy() for key, state in self._states.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore `state`, saved by the same worker in a run with as many workers."""
        # In place, because another thread's exchange may share it.
        self._states.clear()
        self._states.update({key: State(**fields) for key, fields in state.items()})


class Staging:
    """Copies a device's vectors through pinned host memory, for routes that cannot read the device.

    Copies run in chunks on two streams of their own: while one chunk is exchanged, later ones are
    still being copied from the device, and earlier ones back to it.

        device -> host      c0 c1 c2 c3
        route                  c0 c1 c2 c3
        host -> device            c0 c1 c2 c3
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._down, self._up = SideStream(device), SideStream(device)
        self._host: dict[torch.dtype, torch.Tensor] = {}
        """Vectors of all lengths share these, since the lengths may vary from step to step."""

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
        # The last vector must have left that memory, even if its caller had another stream.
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
