"""The sums of a pass, with threads as workers: their bits, their order and their memory."""

import hashlib
import queue
import weakref
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.overrides import TorchFunctionMode

from arignote.base import accelerator
from arignote.unchanged.qsgd.route import Route
from arignote.unchanged.qsgd.sums import Sums
from arignote.unchanged.qsgd.timer import Timer

CPU = torch.device("cpu")
BUCKETS = 1000, 64, 7001, 1, 513, 4096


class Member:
    """A process group whose works keep their input until `wait`, as those of NCCL do.

    `is_fast` says whether its works claim to be complete.
    """

    def __init__(self, rank, size, mail, is_fast):
        self.rank, self.size = lambda: rank, lambda: size
        self._mail, self._is_fast = mail, is_fast
        self.calls, self.waits = [], 0

    def all_to_all(self, output, given, received, sent):
        self.calls.append((received, sent))
        for rank, part in enumerate(given.split(sent)):
            self._mail[self.rank(), rank, len(self.calls)].put(part.numpy().tobytes())
        number, kept = len(self.calls), [given]

        def wait():
            self.waits += 1
            for rank, part in enumerate(output.split(received)):
                data = self._mail[rank, self.rank(), number].get(timeout=60)
                memoryview(part.numpy()).cast("B")[:] = data
            kept.clear()

        return SimpleNamespace(wait=wait, is_completed=lambda: self._is_fast)


@pytest.fixture(autouse=True)
def all_to_all_of_threads(monkeypatch):
    def start(output, given, received, sent, group, async_op):
        return group.all_to_all(output, given, received, sent)

    monkeypatch.setattr(dist, "all_to_all_single", start)


def on_hosts(hosts, work, fast=()):
    """Return `work(sums, member)` of each worker; messages arrive at once for those in `fast`."""
    mail, size = defaultdict(queue.SimpleQueue), len(hosts)

    def run(rank):
        member = Member(rank, size, mail, rank in fast)
        return work(Sums(Route(member, hosts), Timer(None, CPU)), member)

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(run, range(size)))


def gradients(length, rank):
    """Return numbers that are the same with every processor and version of torch."""
    return ((torch.arange(length) + 31 * rank + 5) ** 3 % 2003 - 1001).float() / 1024


def two_passes(sums, member):
    digest = hashlib.sha256()
    for bits in (4, 8):
        buckets = [gradients(length, member.rank()) for length in BUCKETS]
        for bucket in buckets:
            sums.begin(bucket, bits)
        sums.finish()
        digest.update(torch.cat(buckets).numpy().tobytes())
    return digest.hexdigest()[:12], member.calls


RELEASED = {
    "ab": "05f001346eaf",
    "abc": "27325a590f12",
    "abcd": "6e5f6c40ddf5",
    "aab": "f1df2b269a3b",
    "abab": "56fc255ef325",
    "aabbb": "4a118aea2bce",
    "abcc": "a91795bb2f04",
    "aabbcc": "b91a1b9d0980",
    "abcdabcd": "f233269f59c1",
}
"""What `two_passes` gives with the code of 0.6.0."""


@pytest.mark.parametrize("hosts", RELEASED)
def test_the_bits_are_those_of_the_release_and_no_collective_depends_on_arrivals(hosts):
    late, *others = (on_hosts(hosts, two_passes, fast) for fast in ((), (0,), range(len(hosts))))
    assert {digest for digest, _ in late} == {RELEASED[hosts]}
    assert others == [late, late]


@pytest.mark.parametrize("hosts", ["ab", "abc", "abcd"])
def test_no_worker_sends_to_itself_between_the_hosts(hosts):
    for rank, (_, calls) in enumerate(on_hosts(hosts, two_passes)):
        assert calls and not any(sent[rank] for _, sent in calls)


def waits_within_the_pass(sums, member):
    for length in BUCKETS:
        sums.begin(gradients(length, member.rank()), 4)
    waits = member.waits
    sums.finish()
    return waits


def test_the_pass_decodes_what_has_arrived_and_waits_for_nothing_else():
    assert on_hosts("ab", waits_within_the_pass, fast=(0,)) == [len(BUCKETS), 0]


def test_nothing_is_decoded_early_while_a_graph_is_captured(monkeypatch):
    monkeypatch.setattr(accelerator, "is_capturing", lambda _: True)
    assert on_hosts("ab", waits_within_the_pass, fast=(0, 1)) == [0, 0]


class Memory(TorchFunctionMode):
    """Follows the bytes of all tensors that this thread creates, beside the `given` ones."""

    def __init__(self, given):
        super().__init__()
        self._seen = weakref.WeakSet(one.untyped_storage() for one in given)
        self._given = self.peak = self._bytes()

    def _bytes(self):
        return sum(storage.nbytes() for storage in self._seen)

    def __torch_function__(self, function, types, arguments=(), options=None):
        result = function(*arguments, **options or {})
        if isinstance(result, torch.Tensor):
            self._seen.add(result.untyped_storage())
        self.peak = max(self.peak, self._bytes())
        return result

    @property
    def per_given_float(self):
        return 4 * (self.peak - self._given) / self._given


def peak_bytes_per_weight(bits, bucket_count, fast):
    def work(sums, member):
        buckets = [gradients(64_000, member.rank()) for _ in range(bucket_count)]
        with Memory(buckets) as memory:
            for bucket in buckets:
                sums.begin(bucket, bits)
            sums.finish()
        return memory.per_given_float

    return max(on_hosts("ab", work, fast))


@pytest.mark.parametrize("bucket_count", [1, 12])
@pytest.mark.parametrize(("bits", "stated"), [(4, 1.06), (8, 2.06)])
def test_two_hosts_keep_only_one_message_each_if_nothing_arrives(bits, stated, bucket_count):
    """docs/gpus.md states these figures."""
    assert round(peak_bytes_per_weight(bits, bucket_count, fast=()), 2) == stated


def test_a_decoded_message_is_freed():
    assert peak_bytes_per_weight(4, 12, fast=(0, 1)) < 1.1 / 12
