"""The CPU pass gives the same bits with any number of threads, and `cost` measures that pass."""

import itertools
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from drawn_steps import drawn_steps

from arignote.base import limits
from arignote.rules.trickle import cost
from arignote.rules.trickle.passes import with_numba
from arignote.rules.trickle.passes.check import Example
from arignote.rules.trickle.passes.with_numba import NumbaPass


def use_threads(monkeypatch, threads, elements=1):
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    monkeypatch.setattr(with_numba, "_WINDOW_ELEMENTS", elements)


def assert_same(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize(("threads", "elements"), [(1, 1), (2, 1), (3, 500), (64, 2500)])
def test_any_number_of_threads_gives_the_same_bits(threads, elements, monkeypatch):
    examples = [*drawn_steps(9, [torch.float32]), Example(torch.float32, 3, [(300_001,)] * 4)]
    wanted = [example.run(NumbaPass) for example in examples]
    use_threads(monkeypatch, threads, elements)
    assert_same([example.run(NumbaPass) for example in examples], wanted)


def test_all_threads_work_at_once_and_an_error_in_one_is_raised(monkeypatch):
    use_threads(monkeypatch, 3)
    together = threading.Barrier(3)
    caller = threading.current_thread()

    def work(_):
        together.wait()
        if threading.current_thread() is not caller:
            raise MemoryError

    with pytest.raises(MemoryError):
        with_numba._in_threads(work, range(3))
    assert not any(one.name.startswith("trickle-pass") for one in threading.enumerate())


def test_a_pass_in_an_exit_handler_needs_no_threads(monkeypatch):
    def refuse(*_):
        raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    wanted = Example(torch.float32, 18).run(NumbaPass)
    use_threads(monkeypatch, 4)
    monkeypatch.setattr(ThreadPoolExecutor, "submit", refuse)
    assert_same(Example(torch.float32, 18).run(NumbaPass), wanted)


@pytest.fixture
def each_pass_takes_a_second(monkeypatch):
    monkeypatch.setattr(cost, "time", SimpleNamespace(perf_counter=itertools.count().__next__))
    monkeypatch.setattr(cost, "_ELEMENTS_PER_THREAD", 1000)


def test_the_time_of_a_sample_is_scaled_to_each_dtype(each_pass_takes_a_second):
    weights = [torch.ones(4000), torch.ones(3000), torch.ones(10).bfloat16(), torch.ones(0).half()]
    random_state = torch.get_rng_state()
    assert cost.pass_seconds(weights, "gpu") == 7 + 1
    assert torch.equal(torch.get_rng_state(), random_state)
    assert all((one == 1).all() for one in weights)


def test_the_sample_shrinks_to_fit_the_free_memory(each_pass_takes_a_second, monkeypatch):
    monkeypatch.setattr(limits, "free_memory_bytes", lambda: 6400)
    assert cost.pass_seconds([torch.ones(4000)], "gpu") == 40


def test_a_sample_that_runs_out_of_memory_takes_forever(monkeypatch):
    def fail(*_):
        raise torch.OutOfMemoryError

    monkeypatch.setattr(cost, "FastestPass", fail)
    assert cost.pass_seconds([torch.ones(10)], "gpu") == math.inf
