"""The performance model of `arignote predict`: step times on a cluster from local measurements.

    waiting      s sqrt(H + c H (H-1)) z(n)   for the slowest of n workers, after H local steps
    average      2 (h-1)/h B/b + 2 a          reduce-scatter and all-gather between h hosts
    ring         2 (h-1)/h B/b + 2 (h-1) a    ring all-reduce between h hosts
    factors      (n-1) (F/b + a)              all-gather of F bytes of gradient factors per worker
    overlap      e_i = max(e_{i-1}, r_i) + t_i      bucket i is ready at r_i, and takes t_i
    trickle      max(m M/b, (m M/b + a)/D)    at least, for m messages of M bytes, used D steps late
    server       at most b/B exchanges per second, regardless of the number of workers

    s  standard deviation of a step's computation       Costs.spread * compute_seconds
    c  correlation between two steps of a worker        Costs.correlation
    z  expected maximum of n standard normal values     expected_maximum
    B  bytes of the encoded vector                      CodecCosts.wire_bytes
    b  bytes per second of a host's link, each way      SwitchPort.bytes_per_second
    a  latency of a host's link                         SwitchPort.latency_seconds

Encoding and summing use the worker's own cores, so they can overlap with the transfer but never
with computation. The network switch is assumed not to be a bottleneck. All results are means over a
long run.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, NamedTuple

from arignote.base.errors import UserError
from arignote.comm.link_rate import coarse
from arignote.comm.ring import WINDOW, message_bytes, ring_wins
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.registry import RULES
from arignote.config.rule_spec import TWO_LEVEL, RuleSpec
from arignote.exchange.by_link import FactorPolicy, bucket_elements, row_bytes
from arignote.rules.trickle import amount
from arignote.rules.trickle.messages import HEADER_BYTES

# These were fitted to runs on emulated hosts.
_TCP_COPIES = 8.0
"""The CPU time to send and receive a byte over TCP, relative to copying it in memory."""
_NOT_HIDDEN = 0.25
"""When two stages overlap, this fraction of the shorter one still adds to the time."""
_BACKGROUND_SLOWDOWN = 1.5
"""The CPU time multiplier for a background exchange, which polls and competes for the cache."""

# These are estimates.
_PEER_SECONDS = 1e-4
"""The CPU time for the messages to and from each additional worker in an all-reduce."""
_ROUND_COPIES = {"diloco": 8.0, "streaming-diloco": 8.0, "slowmo": 5.0, "easgd-sync": 4.0}
_ROUND_COPIES["sparseloco"] = 40.0
"""The time of a rule's other work in a round, as a multiple of the time to copy the weights."""
_MIXING_COPIES = 2.0
"""The time to mix weights with a server or peer, as a multiple of the time to copy them."""
_TRICKLE_COPIES, _COPIES_PER_BYTE = 3.0, 2.0
"""The time to encode a `trickle` step, as a multiple of the time to copy the weights, and the
number of weights that can be copied in the time that it takes to decode one byte."""
_CHUNKS_IN_FLIGHT, _SERVER_CHUNK_ELEMENTS = 4, 1 << 20
"""Copies of constants in `exchange.routes.asa` and `exchange.servers.remote`, checked by a test."""


@dataclass(frozen=True)
class CodecCosts:
    """The CPU time and message size of averaging all of a model's gradients with one codec."""

    seconds: float
    """A worker's CPU time for encoding, summing and decoding."""
    wire_bytes: float
    """Size of the encoded vector."""


class Gradient(NamedTuple):
    """The shape of one parameter's gradient and the time at which the backward pass produces it."""

    ready: float
    """When the gradient is ready, as a fraction of `Costs.compute_seconds`."""
    shape: Sequence[int]
    kind: str = ""
    """The layer's kind, `dense` or `embedding`, if the gradient may be sent as factors."""
    rows: float = 0.0
    """The number of rows in the gradient's factors on one worker."""


@dataclass
class _Bucket:
    """A bucket of gradients that are communicated together."""

    ready: float = 0.0
    part: float = 0.0
    """The fraction of the model's gradient that is averaged."""
    factor_bytes: float = 0.0
    """The size of one worker's factors."""
    product_seconds: float = 0.0


@dataclass(frozen=True)
class Costs:
    """The measured cost of each part of a training step on one worker (see `tools.bench.costs`)."""

    parameters: int
    compute_seconds: float
    """The time to load a batch and to run forward and backward."""
    codecs: Mapping[str, CodecCosts]
    """The costs of each codec, under the name that `codec_of` returns."""
    spread: float = 0.0
    """Standard deviation of `compute_seconds` between workers, as a fraction of it."""
    correlation: float = 0.0
    """Correlation of a worker's step times: 1 if slow workers stay slow, 0 if independent."""
    update_seconds: float = 0.0
    """The time to update all weights, as bsp does between hosts."""
    local_update_seconds: float = 0.0
    """The time of an update with the fused optimizer that the other rules use."""
    shared_update_seconds: float = 0.0
    """The time of bsp's exchange and update within one host."""
    copy_seconds: float = 0.0
    """The time to copy the weights when they are not in the cache."""
    buckets: Sequence[tuple[float, float]] = ((1.0, 1.0),)
    """Each bucket's ready time and size, as fractions of `compute_seconds` and of the model."""
    gradients: Sequence[Gradient] = ()
    """The gradients in parameter order. Without a codec, they determine buckets and factors."""
    timed_samples: int = 0
    """If this is less than a batch, `compute_seconds` is extrapolated from this many samples."""


@dataclass(frozen=True)
class SwitchPort:
    """The bandwidth and latency of each host's network connection."""

    bytes_per_second: float
    latency_seconds: float
    """The one-way latency from host to host."""


@dataclass(frozen=True)
class Cluster:
    """The simulated cluster: its workers, hosts and network. Each worker has dedicated cores."""

    workers: int
    link: SwitchPort
    per_host: int = 1
    servers: int = 0
    """The number of parameter servers, each on an extra host. With 0, worker 0 is the server."""
    straggler: float = 1.0
    """The factor by which one worker's computation is slower than the others'."""
    threads: int = 1
    """The threads of each worker."""
    link_mbit: int = 0
    """The setting `launch.link_mbit`. With 0, the rate of `link` is rounded as in a run."""
    paces: tuple[float, ...] = ()
    """Each worker's compute time relative to the measured time. This overrides `straggler`."""

    @property
    def hosts(self) -> int:
        """Number of hosts with workers."""
        return -(-self.workers // self.per_host)

    @property
    def local(self) -> int:
        """The largest number of workers on any one host."""
        return min(self.workers, self.per_host)


@dataclass(frozen=True)
class Step:
    """The mean time per step, in seconds, for computation, communication and synchronization."""

    calc: float
    comm: float = 0.0
    sync: float = 0.0
    limit: str = ""
    """A warning if the network or server cannot keep up with the rule, and otherwise empty."""

    @property
    def seconds(self) -> float:
        """The total step time in seconds, summed over all phases."""
        return self.calc + self.comm + self.sync


def codec_of(exchange: ExchangeSpec) -> str:
    """Return the name and options of an exchange's codec, such as `topk,k=0.05`."""
    return exchange.name.partition(":")[2] or "fp32"


def can_shard(exchange: ExchangeSpec, cluster: Cluster) -> bool:
    """Return whether synchronous SGD can shard the optimizer step with this configuration."""
    auto_is_hier = exchange.is_auto and cluster.hosts > 1 and cluster.per_host > 1
    shards = exchange.route in ("auto", "shm", "asa") and not auto_is_hier
    return exchange.codec == "fp32" and shards


def expected_maximum(count: int) -> float:
    """Return the expected maximum of `count` standard normal values, by Blom's approximation."""
    return NormalDist().inv_cdf((count - 0.375) / (count + 0.25))


def is_trickle(rule: RuleSpec) -> bool:
    """Return whether the synchronization rule is `trickle`, or uses `trickle` between hosts."""
    across_hosts: RuleSpec = getattr(rule.options, "outer", rule)
    return across_hosts.name == "trickle"


def trickle_bytes(parameters: int, one_in: int, part: float = 1.0) -> int:
    """Estimate the bytes in a `trickle` message that sends 1 / `one_in` of the parameters.

    Each sent value takes one byte, plus four bytes per 64 values. The message's tail is excluded.
    """
    return HEADER_BYTES + round(part * (1 + 4 / 64) * parameters / one_in)


def require_formula(rule: RuleSpec) -> None:
    """Raise a UserError if `arignote predict` has no performance model for the rule."""
    if "post-local" in str(rule):
        raise UserError(
            "predict does not support post-local, because its speed changes during training. Run "
            "predict twice with the rule local-sgd instead: with period=1 for the first phase of "
            "training, and with your period for the second."
        )
    if rule.name not in RULES:
        raise UserError(
            f"predict has no performance model for the rule {rule}. Use a rule from `arignote "
            "list rules`, or measure the speed with `arignote compare`."
        )


def predict(costs: Costs, cluster: Cluster, rule: RuleSpec, exchange: ExchangeSpec) -> Step:
    """Predict the mean time of each phase of a step for a rule and exchange on a cluster."""
    formulas = _Formulas(costs, cluster, exchange)
    options: Any = rule.options
    if cluster.workers == 1:
        return Step(formulas.calc)
    if rule.name == "bsp":
        return formulas.bsp(options)
    if rule.name == TWO_LEVEL:
        if is_trickle(rule):
            outer = formulas.trickle(options.outer.options, per_sender=cluster.local)
        else:
            outer = formulas.periodic(options.outer)
        period = options.inner.options.steps_apart
        inside = formulas.within_host / period
        sync = max(outer.sync, formulas.waiting(cluster.local, period))
        return Step(outer.calc, outer.comm + inside, sync, outer.limit)
    if is_trickle(rule):
        return formulas.trickle(options, per_sender=1)
    if options.has_servers:
        return formulas.with_server(options.steps_apart)
    return formulas.gossip(rule) if options.asynchronous else formulas.periodic(rule)


def _overlapped_seconds(one: float, other: float) -> float:
    """Return the time of two pipeline stages that run at the same time."""
    return max(one, other) + _NOT_HIDDEN * min(one, other)


class _Formulas:
    """Step time formulas for one model, cluster and exchange. All times are in seconds."""

    def __init__(self, costs: Costs, cluster: Cluster, exchange: ExchangeSpec) -> None:
        self.costs, self.cluster, self.exchange = costs, cluster, exchange
        self.codec = costs.codecs[codec_of(exchange)]
        self.hierarchical = exchange.route in ("auto", "shm", "hier")
        self.link_mbit = cluster.link_mbit or coarse(cluster.link.bytes_per_second * 8 / 1e6)
        self.follows_link = exchange.route in ("auto", "hier", "ring") and exchange.codec == "fp32"
        self.within_host = costs.copy_seconds if cluster.local > 1 else 0.0
        """The time to average the gradients in shared memory."""
        paces = cluster.paces or (*[1.0] * (cluster.workers - 1), cluster.straggler)
        self.lags = [(pace - 1) * costs.compute_seconds for pace in paces]
        """How much longer each worker's step takes."""
        self.lag = max(self.lags)
        self.mean_lag = sum(self.lags) / cluster.workers
        self.alone = costs.compute_seconds + costs.local_update_seconds
        self.calc = self.alone + self.mean_lag
        """Mean computation time if all workers take the same number of steps."""

    def waiting(self, group: int, period: float) -> float:
        """Return the mean wait per step if `group` workers synchronize every `period` steps."""
        costs = self.costs
        # Over a period, noise averages out, but a slow worker stays slow.
        factor = math.sqrt(costs.correlation + (1 - costs.correlation) / period)
        deviation = factor * costs.spread * costs.compute_seconds
        slowest = max(self.lag, deviation * expected_maximum(group))
        return slowest - self.mean_lag

    def tcp(self, sent_bytes: float) -> float:
        """Return the CPU time needed to both send and receive `sent_bytes` over TCP."""
        return _TCP_COPIES * self.costs.copy_seconds * sent_bytes / (4 * self.costs.parameters)

    def average(self, part: float = 1.0) -> tuple[float, float]:
        """Return the CPU and wall-clock time to all-reduce the fraction `part` of the model."""
        cluster, size = self.cluster, part * self.codec.wire_bytes
        hosts, local, workers = cluster.hosts, cluster.local, cluster.workers
        inside = part * self.within_host if self.hierarchical else 0.0
        if hosts == 1:
            busy = inside if self.hierarchical else part * self.codec.seconds
            return busy, busy
        # With `hier`, each host acts as one worker. The host with the fewest workers is slowest.
        members, senders = (hosts, 1) if self.hierarchical else (workers, local)
        is_ring = self.exchange.route == "ring" or (
            self.follows_link and ring_wins(int(size), members)
        )
        sharing = workers - (hosts - 1) * local if self.hierarchical else local
        # A top-k mean contains the elements that any member has selected.
        dense = part * 4 * self.costs.parameters
        mean = min(size * members, dense) if self.exchange.codec == "topk" else size
        sent = senders * (members - senders) / members * (size + mean)
        if is_ring:
            # Only the last worker of a host sends to another host.
            sent = 2 * (members - 1) / members * size
        busy = (senders * part * self.codec.seconds + self.tcp(sent)) / sharing
        busy += (members - 2) * _PEER_SECONDS
        wire, latency = sent / cluster.link.bytes_per_second, 2 * cluster.link.latency_seconds
        if self.exchange.codec == "powersgd":
            # PowerSGD averages twice, each time between two passes over the gradients.
            return inside + busy, inside + busy + wire + 2 * latency
        if is_ring:
            return inside + busy, inside + self.in_ring(busy, sent, 2 * (members - 1))
        # Only a few chunks are in flight, so a long latency limits the rate too.
        chunk = self.exchange.codec_type.chunk * _CHUNKS_IN_FLIGHT
        round_trips = part * self.costs.parameters / workers / chunk
        wire = max(wire, round_trips * latency)
        return inside + busy, inside + _overlapped_seconds(busy, wire) + latency

    def in_ring(self, busy: float, sent: float, hops: int) -> float:
        """Return the time of a ring collective with `hops` hops and `sent` bytes on each link."""
        link = self.cluster.link
        # Only a few messages are in flight, so a long latency limits the rate too.
        trips = sent / (WINDOW * message_bytes(self.link_mbit))
        wire = max(sent / link.bytes_per_second, trips * link.latency_seconds)
        return _overlapped_seconds(busy, wire) + hops * link.latency_seconds

    def gather(self, size: float) -> tuple[float, float]:
        """Return the CPU time and wall-clock time of an all-gather of `size` bytes per worker."""
        hops = self.cluster.workers - 1
        busy = self.tcp(hops * size) + hops * _PEER_SECONDS
        return busy, busy if self.cluster.hosts == 1 else self.in_ring(busy, hops * size, hops)

    def buckets(self, options: Any) -> list[_Bucket]:
        """Group the gradients into communication buckets in the same way as a real `bsp` run."""
        costs, cluster = self.costs, self.cluster
        if not costs.gradients or self.exchange.codec != "fp32":
            return [_Bucket(ready, part) for ready, part in costs.buckets]
        sharing = cluster.workers - (cluster.hosts - 1) * cluster.local if self.hierarchical else 1
        choice = FactorPolicy(
            self.link_mbit, cluster.workers, cluster.hosts, sharing, cluster.threads
        )
        may_choose = options.factors == "auto" and self.follows_link
        found: list[_Bucket] = []
        held = least = bucket_elements(self.link_mbit if self.follows_link else 0)
        for ready, shape, kind, rows in reversed(costs.gradients):
            if held >= least:
                found, held = [*found, _Bucket()], 0
            bucket, elements, is_dense = found[-1], math.prod(shape), kind == "dense"
            bucket.ready, held = max(bucket.ready, ready), held + elements
            is_faster = (
                kind and may_choose and rows <= choice.most_rows(shape, 4, is_dense=is_dense)
            )
            if is_faster or (kind and options.factors == "on"):
                bucket.factor_bytes += rows * row_bytes(shape, 4, is_dense=is_dense)
                bucket.product_seconds += is_dense * rows * choice.product_seconds(elements)
            else:
                bucket.part += elements / costs.parameters
        return found

    def message(self) -> tuple[float, float]:
        """Return the CPU and wall-clock time for each worker to send its weights to one peer."""
        cluster, size = self.cluster, self.codec.wire_bytes
        remote = (cluster.workers - cluster.local) / (cluster.workers - 1)
        busy = self.codec.seconds + _MIXING_COPIES * self.costs.copy_seconds
        wire = cluster.local * size / cluster.link.bytes_per_second + cluster.link.latency_seconds
        return busy + remote * self.tcp(size), busy + remote * wire

    def barrier(self) -> float:
        """Return the time of the small all-reduce with which all workers synchronize."""
        return 2 * math.ceil(math.log2(self.cluster.hosts)) * self.cluster.link.latency_seconds

    def bsp(self, options: Any) -> Step:
        costs, cluster = self.costs, self.cluster
        sync = self.waiting(cluster.workers, 1) + self.barrier()
        compute = costs.compute_seconds + self.mean_lag
        update, (busy, duration) = costs.update_seconds, self.average()
        if options.delay:
            # The swap of old and new gradients takes two copies.
            comm = max(_BACKGROUND_SLOWDOWN * busy, duration - compute - update - sync)
            return Step(compute + update + 2 * costs.copy_seconds, comm, sync)
        if options.scheme == "weights":
            return Step(compute + update, duration, sync)
        one_host = cluster.hosts == 1
        shards_by_default = not options.required and options.sharded == "auto" and one_host
        if can_shard(self.exchange, cluster) and (options.sharded == "on" or shards_by_default):
            if one_host and self.hierarchical:
                return Step(compute + costs.shared_update_seconds, 0.0, sync)
            return Step(compute + update / cluster.workers, duration, sync)
        buckets = self.buckets(options)
        too_small = options.overlap == "auto" and len(buckets) == 1 and not buckets[0].factor_bytes
        # A single host has no network transfer to overlap with computation.
        if options.overlap == "off" or one_host or too_small:
            return Step(compute + update, duration, sync)
        end = used = 0.0
        for bucket in buckets:
            stages = [self.average(bucket.part)] if bucket.part else []
            stages += [self.gather(bucket.factor_bytes)] if bucket.factor_bytes else []
            bucket_busy, bucket_duration = (sum(stage[i] for stage in stages) for i in (0, 1))
            extra = (_BACKGROUND_SLOWDOWN - 1) * bucket_busy
            # The backward pass is delayed by the CPU time that earlier buckets have used.
            end = max(end, bucket.ready * (compute + sync) + used) + bucket_duration + extra
            used += bucket_busy + extra
        used += sum(bucket.product_seconds for bucket in buckets)
        return Step(compute + update, max(used, end - compute - sync), sync)

    def periodic(self, rule: RuleSpec) -> Step:
        period, workers = rule.options.steps_apart, self.cluster.workers
        fragments = getattr(rule.options, "fragments", 1)
        busy, duration = self.average(1 / fragments) if rule.type.averages else self.message()
        if rule.name == "sparseloco":
            options: Any = rule.options
            busy, duration = self.gather(options.wire_bytes(self.costs.parameters))
        steps_hidden = getattr(rule.options, "delay", 0) or getattr(rule.options, "overlap", 0)
        busy *= _BACKGROUND_SLOWDOWN if steps_hidden else 1
        apart = period / fragments
        # However long a result may be delayed, the link carries only one exchange at a time.
        exposed = max(busy, duration - min(steps_hidden, apart) * self.alone)
        outer = _ROUND_COPIES.get(rule.name, 0.0) * self.costs.copy_seconds / period
        sync = self.waiting(workers, apart) + self.barrier() / apart
        return Step(self.calc, exposed / apart + outer, sync)

    def trickle(self, options: Any, per_sender: int) -> Step:
        """Predict the step time of `trickle`, with one sender per group of `per_sender` workers."""
        costs, cluster, link = self.costs, self.cluster, self.cluster.link
        senders, here = -(-cluster.workers // per_sender), cluster.local // per_sender
        if senders == 1:
            return Step(self.calc)
        remote = senders - here
        encoding = _TRICKLE_COPIES * costs.copy_seconds
        # The senders of a host share its link.
        rate = link.bytes_per_second / (here * remote) if remote else math.inf
        latency = link.latency_seconds if remote else 0.0

        def size_for(one_in: int, is_sliced: bool) -> int:
            return trickle_bytes(costs.parameters, one_in, 2 / senders if is_sliced else 1.0)

        fixed = amount.Amount(options.one_in, options.delay)
        slowest = self.alone + self.lag + encoding
        on_cpus = amount.Senders(senders, are_on_gpus=False, slices=options.slices)
        chosen, used = amount.plan(
            amount.GatherCost(latency, rate), slowest, size_for, fixed, on_cpus
        )
        latency *= used.hops
        one_in, delay = chosen
        size = size_for(one_in, used.hops == 2)
        decoding = _COPIES_PER_BYTE * costs.copy_seconds * senders * size / costs.parameters
        calc = self.calc + encoding + decoding
        busy = _BACKGROUND_SLOWDOWN * self.tcp(remote * size) + (senders - 1) * _PEER_SECONDS
        sync = self.waiting(cluster.workers, delay)
        shortest = max(size / rate, (encoding + decoding + size / rate + latency) / delay)
        is_starved = one_in > amount.SPARSEST and not options.one_in
        limit = f"sends only one in {one_in:,}" if is_starved else ""
        return Step(calc, max(busy, shortest - calc - sync), sync, limit)

    def unsynchronized(self, comm: float, limit: str = "") -> Step:
        """Predict the step time when each worker processes batches at its own pace."""
        cluster, own = self.cluster, self.alone + comm
        paces = [own] * cluster.local
        # While they compute, workers on other hosts ask worker 0 for their next batch.
        paces += [max(own, 2 * cluster.link.latency_seconds)] * (cluster.workers - cluster.local)
        paces = [max(pace, own + lag) for pace, lag in zip(paces, self.lags, strict=True)]
        return Step(cluster.workers / sum(1 / pace for pace in paces) - comm, comm, 0.0, limit)

    def with_server(self, period: float) -> Step:
        costs, cluster = self.costs, self.cluster
        mixing = _MIXING_COPIES * costs.copy_seconds
        if cluster.hosts == 1 and not cluster.servers:
            return self.unsynchronized(mixing / period)
        servers, size = max(1, cluster.servers), self.codec.wire_bytes
        wire = size / cluster.link.bytes_per_second
        busy = self.codec.seconds + mixing
        service = _overlapped_seconds(wire, busy + self.tcp(size))
        # The reply to a chunk is in flight while later chunks are sent.
        last_chunk = min(1 / servers, _SERVER_CHUNK_ELEMENTS / costs.parameters)
        round_trip = service + (wire + busy) * last_chunk + 2 * cluster.link.latency_seconds
        near = 0 if cluster.servers else cluster.local
        remote = cluster.workers - near
        unsaturated = self.unsynchronized(round_trip / period)
        max_rate = period * min(servers / service, (cluster.hosts - bool(near)) / wire)
        rate = min(remote / unsaturated.seconds, max_rate)
        limit = "the server is saturated" if rate == max_rate else ""
        if near:
            # Worker 0 loses the CPU time that its server thread uses.
            serving = min(0.5, rate / period * _BACKGROUND_SLOWDOWN * (busy + self.tcp(size)))
            rate += (near - serving) / self.unsynchronized(2 * busy / period).seconds
        return Step(unsaturated.calc, cluster.workers / rate - unsaturated.calc, 0.0, limit)

    def gossip(self, rule: RuleSpec) -> Step:
        """Predict the step time of a gossip rule, which drops messages on a slow network."""
        messages = (2 if getattr(rule.type, "answered", False) else 1) / rule.options.steps_apart
        busy, duration = self.message()
        sent = min(messages, self.alone / (duration - busy)) if duration > busy else messages
        limit = f"skips {1 - sent / messages:.0%} of its messages" if sent < messages else ""
        return self.unsynchronized(sent * busy * _BACKGROUND_SLOWDOWN, limit)
