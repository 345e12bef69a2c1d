"""The workers call a user's `data()` in turns, and compare what it returns."""

import time

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote import Model, TorchData
from arignote.base.errors import DataError, UserError
from arignote.trainer import opening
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


@pytest.fixture(autouse=True)
def without_other_tests(monkeypatch):
    """Their files lie beside this one, and call collectives."""
    monkeypatch.setattr(opening, "_file_with_collective", lambda model: "")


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
    assert [sorted(seen[:2]), sorted(seen[2:6]), sorted(seen[6:])] == [
        [0, 0],
        [2, 2, 4, 4],
        [1, 1, 3, 3],
    ]


@pytest.mark.parametrize(
    ("other", "line"),
    [
        ((PAIRS[1:], PAIRS, "xy"), "worker 1 on b has 19 training and 20 validation samples, but"),
        ((PAIRS, PAIRS, "yx"), "worker 1 on b has the classes y, x, but worker 0 has x, y"),
    ],
)
def test_other_sizes_or_classes_are_refused(other, line):
    def data(rank):
        train, validation, classes = other if rank else (PAIRS, PAIRS, "xy")
        return TorchData(train, validation, classes=list(classes))

    with pytest.raises(UserError, match=line):
        opened(data, "ab")


@pytest.mark.parametrize("other", [(PAIRS[::-1], PAIRS), (PAIRS, PAIRS[2:] + PAIRS[:2])])
def test_another_order_gets_a_warning(other):
    def data(rank):
        return TorchData(*(other if rank == 2 else (PAIRS, PAIRS)), classes=range(2))

    (warning,) = opened(data, "aab")
    assert warning.startswith("data() gives worker 2 on b other samples than worker 0")


def test_a_file_that_only_another_host_lacks_is_named_with_it():
    def data(rank):
        if rank:
            raise DataError("no file points.npy")
        return TorchData(PAIRS, PAIRS, classes=range(2))

    with pytest.raises(UserError, match=r"^on host b, which needs its own .*: no file points.npy"):
        opened(data, "ab")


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
    assert "worker 1: waiting for worker 0" in said and "at the opening of the data" in said
    assert "UCX" not in ended.out + said


def test_a_model_that_orders_its_workers_itself_is_not_held_up(cli):
    (cli.folder / "net.py").write_text(WAITS_ITSELF % "barrier")
    assert "net.py calls a collective, so" in cli("train", "net.py:Net", "-n", "2").err


def test_a_loader_may_ask_for_its_rank_and_call_a_barrier(cli):
    (cli.folder / "net.py").write_text(WAITS_ITSELF % "barrier")
    cli("train", "net.py:Net", "-n", "2", "--loaders", "1")
