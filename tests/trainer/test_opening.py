"""The workers call a user's `data()` in turns, and compare what it returns."""

import time

import numpy as np
import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch.utils.data import DataLoader, Subset

from arignote import Model, TorchData
from arignote.base.errors import DataError, UserError
from arignote.config.load import resolve
from arignote.data.base import open_data
from arignote.trainer.opening import open_on_all

PAIRS = [(torch.tensor([float(number)]), number % 2) for number in range(20)]
WAITS_ITSELF = """
import arignote, torch

class Net(arignote.Model):
    defaults = {"train.steps": 1}

    def data(self):
        if arignote.is_main():
            open("downloaded", "w").close()
        arignote.%s()
        open("downloaded").close()
        pairs = [(torch.zeros(1), 0), (torch.ones(1), 1)]
        return arignote.TorchData(pairs * 4, pairs, classes=range(2))

    def build(self):
        return torch.nn.Linear(1, 2)
"""


class Own(Model):
    def data(self):
        raise NotImplementedError

    def build(self):
        raise NotImplementedError


def opened(data, hosts="aa"):
    """Return the warnings of worker 0; `data` gets the rank."""

    def work(comm):
        before = comm.timeout_seconds
        warnings = open_on_all(Own(), lambda: data(comm.rank), comm)[1]
        assert comm.timeout_seconds == before
        return warnings

    return run_threads(thread_comms(len(hosts), hosts=list(hosts)), work)[0]


def test_worker_0_goes_first_and_then_the_first_of_each_host():
    seen = []

    def data(rank):
        seen.append(rank)
        time.sleep(0.02)
        seen.append(rank)
        return TorchData(PAIRS, PAIRS, classes=range(2))

    assert opened(data, "aabbc") == []
    begins, ends = (
        {rank: place for place, rank in pairs}
        for pairs in (reversed([*enumerate(seen)]), enumerate(seen))
    )
    for leader, follower in [(0, 1), (0, 2), (0, 4), (2, 3)]:
        assert ends[leader] < begins[follower]


@pytest.mark.parametrize(
    ("other", "line"),
    [
        ((PAIRS[1:], PAIRS, "xy"), "worker 1 on b has 19 training and 20 validation samples, but"),
        ((PAIRS, PAIRS, "xz"), "worker 1 on b has the classes x, z, but worker 0 has x, y"),
        ((PAIRS[::-1], PAIRS, "yx"), "worker 1 on b has the classes y, x, but worker 0 has x, y"),
    ],
)
def test_other_sizes_or_classes_are_refused(other, line):
    def data(rank):
        train, validation, classes = other if rank else (PAIRS, PAIRS, "xy")
        return TorchData(train, validation, classes=list(classes))

    with pytest.raises(UserError, match=line):
        opened(data, "ab")


@pytest.mark.parametrize("other", [(PAIRS[::-1], PAIRS), (PAIRS, PAIRS[2:] + PAIRS[:2])])
def test_another_order_stops(other):
    def data(rank):
        return TorchData(*(other if rank == 2 else (PAIRS, PAIRS)), classes=range(2))

    with pytest.raises(UserError, match=r"^data\(\) returned different samples on worker 2 \(b\)"):
        opened(data, "aab")


def unlabeled(indices):
    return [(torch.tensor([float(index)]), 0.0) for index in indices]


@pytest.mark.parametrize("hosts", ["aa", "ab"])
@pytest.mark.parametrize(
    ("validates_on_own", "line"),
    [(True, "of the validation set has a different input"), (False, "in a different order")],
)
def test_an_unseeded_shuffle_stops_even_with_equal_targets(hosts, validates_on_own, line):
    def data(rank):
        rows = unlabeled(np.random.default_rng(rank).permutation(2000))
        return TorchData(rows[:1800], rows[1800:] if validates_on_own else unlabeled(range(9)))

    with pytest.raises(UserError, match=line):
        opened(data, hosts)


class Flipped:
    """Negates inputs and targets at random, with a generator that Arignote cannot seed."""

    def __init__(self, seed, chance):
        self.random, self.chance = np.random.default_rng(seed), chance

    def __len__(self):
        return 20

    def __getitem__(self, index):
        value = torch.tensor([index + 1.0]) * (-1 if self.random.random() < self.chance else 1)
        return value, value


@pytest.mark.parametrize("chance", [0.1, 0.5])
def test_random_augmentation_is_no_difference(chance):
    def data(rank):
        return TorchData(Flipped(rank, chance), Flipped(10 + rank, chance))

    assert opened(data, "aab") == []


def test_training_inputs_that_differ_in_every_read_stop():
    def data(rank):
        noise = np.random.default_rng(rank).normal(size=20)
        return TorchData(unlabeled(np.arange(20) + noise), unlabeled(range(9)))

    with pytest.raises(UserError, match=r"train set has a different input.*Seed any random"):
        opened(data)


def test_another_host_may_decode_images_slightly_differently():
    def data(rank):
        images = np.random.default_rng(0).integers(1, 255, (20, 3, 8, 8))
        images += rank * np.random.default_rng(1).integers(-1, 2, images.shape)
        pairs = [(image / 255, image / 255) for image in images]
        return TorchData(pairs, pairs)

    assert opened(data, "ab") == []


def test_different_indices_may_select_the_same_samples():
    def data(rank):
        train = Subset(PAIRS[::-1], range(19, -1, -1)) if rank else Subset(PAIRS, range(20))
        return TorchData(train, PAIRS, classes=range(2))

    assert opened(data, "ab") == []


def test_a_built_in_dataset_with_stale_training_inputs_stops(tmp_path):
    class BuiltIn(Own):
        data = Model.data

    model = BuiltIn()
    model.settings = resolve([("", {"run": {"model": "digits-mlp"}, "train": {"augment": "none"}})])
    for rank in range(2):
        (tmp_path / str(rank)).mkdir()
        for split, seed in (("train", rank), ("val", 2)):
            inputs = np.random.default_rng(seed).normal(size=(10, 4))
            np.save(tmp_path / f"{rank}/x_{split}.npy", inputs)
            np.save(tmp_path / f"{rank}/y_{split}.npy", np.arange(10) % 2)

    def work(comm):
        open_on_all(model, lambda: open_data(f"npy:{tmp_path}/{comm.rank}", "none"), comm)

    with pytest.raises(UserError, match="the dataset on b differs from the dataset on a: item"):
        run_threads(thread_comms(2, hosts=["a", "b"]), work)


def test_another_order_of_only_the_names_gets_a_warning():
    (warning,) = opened(lambda rank: TorchData(PAIRS, PAIRS, classes=[*("yx" if rank else "xy")]))
    assert warning.startswith("worker 1 on a has the classes y, x, but worker 0 has x, y")


def test_a_subset_that_shards_equal_targets_by_rank_stops():
    train = sorted(PAIRS, key=lambda pair: pair[1])

    def data(rank):
        return TorchData(Subset(train, range(rank, 20, 2)), PAIRS, classes=range(2))

    with pytest.raises(UserError, match=r"selects different indices.*Do not shard by rank"):
        opened(data)


@pytest.mark.parametrize(
    ("sampler", "size"),
    [
        (lambda rank: range(rank, 20, 2), 20),
        (lambda rank: range(rank, 19, 2), 20),
        (lambda rank: range(10), 10),
    ],
)
def test_a_sampler_that_only_shards_by_rank_is_ignored(sampler, size):
    sets = [
        TorchData(DataLoader(PAIRS, sampler=sampler(rank)), PAIRS, classes=range(2))
        for rank in range(2)
    ]
    warnings = opened(sets.__getitem__)
    assert [one.train_size for one in sets] == [size, size]
    assert ["ignoring the sampler" in line for line in warnings] == [True] * (size == 20)


def test_a_file_that_only_another_host_lacks_is_named_with_it():
    def data(rank):
        if rank:
            raise DataError("no file points.npy")
        return TorchData(PAIRS, PAIRS, classes=range(2))

    with pytest.raises(
        UserError, match=r"^on host b \(every host needs its own .*: no file points.npy"
    ):
        opened(data, "abb")


def test_a_long_download_is_no_timeout_and_gets_a_line(mpi_cli):
    cli = mpi_cli
    slow = WAITS_ITSELF.replace("arignote.%s()", "__import__('time').sleep(8 * arignote.is_main())")
    # A short timeout in the settings would also hold for the steps, which the load may delay.
    impatient = (
        "from arignote.trainer import opening\n"
        "patient = opening._without_deadline\n"
        "@__import__('contextlib').contextmanager\n"
        "def with_one_second(comm):\n"
        "    comm.timeout_seconds = 1\n"
        "    with patient(comm):\n"
        "        yield\n"
        "    comm.timeout_seconds = 300\n"
        "opening._without_deadline = with_one_second\n"
    )
    (cli.folder / "net.py").write_text(slow + impatient)
    ended = cli("train", "net.py:Net", "-n", "2")
    said = ended.err
    assert "worker 1: still waiting for worker 0" in said and "at the opening of the data" in said
    assert "take turns" in said and "call arignote.barrier() before it starts waiting" in said
    assert "UCX" not in ended.out + said and "will call data() now" not in said


def test_a_model_that_orders_its_workers_itself_is_not_held_up(cli):
    (cli.folder / "net.py").write_text(WAITS_ITSELF % "barrier")
    assert "data() is waiting for the other workers" in cli("train", "net.py:Net", "-n", "2").err


IN_A_HELPER = """
import os, time, arignote, torch

class Net(arignote.Model):
    defaults = {"train.steps": 1}

    def data(self):
        if not os.path.exists("downloaded"):
            print("a download", flush=True)
            time.sleep(1)
            open("downloaded", "w").close()
        from helper import meet
        meet(arignote.rank(), arignote.size())
        pairs = [(torch.zeros(1), 0), (torch.ones(1), 1)]
        return arignote.TorchData(pairs * 4, pairs, classes=range(2))

    def build(self):
        return torch.nn.Linear(1, 2)
"""
MEETINGS = {
    "gather": "from mpi4py import MPI; wait = MPI.COMM_WORLD.gather; wait(rank)",
    "request": "from mpi4py import MPI; MPI.COMM_WORLD.Ibarrier().Wait()",
    "torch": (
        "import os, torch.distributed as dist; url = f'file://{os.getcwd()}/store'; "
        "dist.init_process_group('gloo', url, rank=rank, world_size=size); dist.barrier()"
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("meeting", MEETINGS)
def test_a_wait_in_a_helper_lets_the_others_in_after_one_download(mpi_cli, meeting):
    (mpi_cli.folder / "net.py").write_text(IN_A_HELPER)
    (mpi_cli.folder / "helper.py").write_text(f"def meet(rank, size):\n    {MEETINGS[meeting]}\n")
    ended = mpi_cli("train", "net.py:Net", "-n", "3")
    assert ended.out.count("a download") == 1 and "UCX" not in ended.out + ended.err
    assert ended.err.count("data() is waiting for the other workers") == 1


@pytest.mark.slow
def test_a_collective_that_data_does_not_call_leaves_the_turns(cli):
    (cli.folder / "net.py").write_text(IN_A_HELPER + "\ndef unused():\n    arignote.barrier()\n")
    (cli.folder / "helper.py").write_text("def meet(rank, size):\n    pass\n")
    ended = cli("train", "net.py:Net", "-n", "2")
    assert ended.out.count("a download") == 1 and "will call data() now" not in ended.err


def test_a_loader_may_ask_for_its_rank_and_call_a_barrier(cli):
    (cli.folder / "net.py").write_text(WAITS_ITSELF % "barrier")
    cli("train", "net.py:Net", "-n", "2", "--loaders", "1")


@pytest.mark.slow
@pytest.mark.cold
def test_a_loader_may_call_a_collective_of_mpi4py(mpi_cli):
    (mpi_cli.folder / "net.py").write_text(IN_A_HELPER)
    (mpi_cli.folder / "helper.py").write_text(f"def meet(*_):\n    {MEETINGS['request']}\n")
    assert "finished" in mpi_cli("train", "net.py:Net", "-n", "2", "--loaders", "1").out
