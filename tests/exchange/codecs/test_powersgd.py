"""PowerSGD against a NumPy reference, with workers as threads."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.exchange import powersgd
from arignote.exchange.exchange import open_exchange
from arignote.exchange.powersgd import PowerSGDExchange, matrices_of

RANK = 2
SHAPES = [[torch.Size(s) for s in ((24, 20), (24,), (8, 3, 5, 5), (3, 2), ())]]
ELEMENTS = 480 + 24 + 600 + 6 + 1
COMPRESSED = [(slice(0, 480), (24, 20), 0), (slice(504, 1104), (8, 75), 2)]
"""Place, shape, and which tensor it is."""
PLAIN = [slice(480, 504), slice(1104, 1111)]


def noise(turn: int, rank: int, elements: int = ELEMENTS) -> torch.Tensor:
    return torch.randn(elements, generator=torch.Generator().manual_seed(100 * turn + rank))


def opened(
    comm: Communicator, vector: torch.Tensor, shapes: Any = SHAPES, rank: int = RANK
) -> PowerSGDExchange:
    exchange = open_exchange(f"allreduce:powersgd,rank={rank}", comm)
    assert isinstance(exchange, PowerSGDExchange)
    exchange.prepare([vector], shapes)
    return exchange


def one_round(exchange: Any, vector: torch.Tensor, gradient: torch.Tensor, **options: Any) -> Any:
    vector.copy_(gradient)
    exchange.route.comm.synchronize("a test")
    return exchange.mean_(vector, what="a test", **options)


def run(workers: int, work: Callable[[Communicator], Any]) -> list[Any]:
    return run_threads(thread_comms(workers), work)


class Reference:
    """The formulas in NumPy and float64; an orthonormal basis by QR, for only its span matters."""

    def __init__(self, workers: int, rank: int = RANK) -> None:
        self.errors = [np.zeros(ELEMENTS) for _ in range(workers)]
        self.q = {}
        for _, (_, columns), seed in COMPRESSED:
            generator = torch.Generator().manual_seed(seed)
            self.q[seed] = torch.randn(rank, columns, generator=generator).double().numpy().T

    def round(self, gradients: list[Any], weights: list[float]) -> Any:
        d = [w * g + e for w, g, e in zip(weights, gradients, self.errors, strict=True)]
        mean = np.mean(d, axis=0)
        for place, shape, seed in COMPRESSED:
            matrices = [di[place].reshape(shape) for di in d]
            p, _ = np.linalg.qr(np.mean([m @ self.q[seed] for m in matrices], axis=0))
            self.q[seed] = np.mean([m.T @ p for m in matrices], axis=0)
            mean[place] = (p @ self.q[seed].T).ravel()
            for di, error in zip(d, self.errors, strict=True):
                error[place] = di[place] - mean[place]
        return mean


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize("weighted", [False, True])
def test_against_numpy(workers: int, weighted: bool) -> None:
    total = workers * (workers + 1) / 2
    weights = [workers * (r + 1) / total if weighted else 1.0 for r in range(workers)]
    turns = 8

    def work(comm: Communicator) -> list[Any]:
        vector = torch.zeros(ELEMENTS)
        exchange = opened(comm, vector)
        weight = weights[comm.rank] if weighted else None
        means = []
        for turn in range(turns):
            one_round(exchange, vector, noise(turn, comm.rank), weight=weight)
            means.append(vector.numpy().copy())
        return means

    results = run(workers, work)
    reference = Reference(workers)
    for turn in range(turns):
        gradients = [noise(turn, rank).double().numpy() for rank in range(workers)]
        expected = reference.round(gradients, weights)
        for means in results:
            np.testing.assert_allclose(means[turn], expected, atol=2e-4)
            assert np.array_equal(means[turn], results[0][turn])


@pytest.mark.parametrize("workers", [2, 3])
def test_a_matrix_of_low_rank_is_exact(workers: int) -> None:
    def gradient(turn: int, rank: int) -> torch.Tensor:
        left = noise(turn, 50, 24).view(24, 1) * 1e-3
        return (left * noise(turn, rank, 20)).flatten()

    def work(comm: Communicator) -> None:
        vector = torch.zeros(480)
        exchange = opened(comm, vector, [[torch.Size([24, 20])]])
        for turn in range(5):
            one_round(exchange, vector, gradient(turn, comm.rank))
            expected = sum(gradient(turn, rank) for rank in range(workers)) / workers
            assert torch.allclose(vector, expected, atol=1e-8)

    run(workers, work)


def errors_of(state: dict[str, Any]) -> torch.Tensor:
    """The errors in their places."""
    errors = torch.zeros(ELEMENTS)
    for place, _, _ in COMPRESSED:
        errors[place] = state[f"0.{place.start}.{place.stop}"]["error"].flatten()
    return errors


def copied(state: dict[str, Any]) -> dict[str, Any]:
    return {key: {k: v.clone() for k, v in fields.items()} for key, fields in state.items()}


def test_a_resumed_run_continues_with_the_same_bits() -> None:
    def go_on(exchange: Any, vector: torch.Tensor, turns: range) -> torch.Tensor:
        for turn in turns:
            one_round(exchange, vector, noise(turn, exchange.route.comm.rank))
        return vector.clone()

    def work(comm: Communicator) -> None:
        vector = torch.zeros(ELEMENTS)
        through = go_on(opened(comm, vector), vector, range(6))
        exchange = opened(comm, vector)
        go_on(exchange, vector, range(3))
        state = copied(exchange.state_dict())
        assert torch.equal(go_on(exchange, vector, range(3, 6)), through)
        resumed = opened(comm, vector)
        resumed.load_state_dict(copied(state))
        # What is not used yet is not lost.
        assert resumed.state_dict().keys() == state.keys()
        assert torch.equal(go_on(resumed, vector, range(3, 6)), through)
        again = opened(comm, vector)
        go_on(again, vector, range(2))
        again.load_state_dict(copied(state))
        assert torch.equal(go_on(again, vector, range(3, 6)), through)

    run(2, work)


@pytest.mark.parametrize("rank", [1, RANK])
def test_parts_give_the_same_bits_as_the_whole(rank: int) -> None:
    borders = [0, 504, 1104, ELEMENTS]

    def work(comm: Communicator) -> None:
        whole, cut = torch.zeros(ELEMENTS), torch.zeros(ELEMENTS)
        at_once, in_parts = opened(comm, whole, rank=rank), opened(comm, cut, rank=rank)
        for turn in range(4):
            cut.copy_(noise(turn, comm.rank))
            sent = one_round(at_once, whole, noise(turn, comm.rank), weight=0.5 + comm.rank)
            parts_sent = 0
            # Last part first, as backward fills them; the last one has no matrix.
            for start, stop in reversed(list(pairwise(borders))):
                comm.synchronize("a test")
                part = cut[start:stop]
                parts_sent += in_parts.mean_(part, weight=0.5 + comm.rank, what="a test")
            assert torch.equal(whole, cut)
            assert sent == parts_sent
        assert at_once.state_dict().keys() == in_parts.state_dict().keys()

    run(2, work)


def test_an_exchange_for_a_thread_shares_the_state() -> None:
    def work(comm: Communicator) -> None:
        one, vector = torch.zeros(ELEMENTS), torch.zeros(ELEMENTS)
        alone, exchange = opened(comm, one), opened(comm, vector)
        background = exchange.for_thread(comm.split(0))
        state: dict[str, Any] = {}
        for turn, which in enumerate([background, exchange, background, exchange]):
            one_round(alone, one, noise(turn, comm.rank))
            one_round(which, vector, noise(turn, comm.rank))
            assert torch.equal(one, vector)
            if turn == 2:
                state = copied(exchange.state_dict())
        # Also what is loaded after the exchange for the thread was made.
        exchange.load_state_dict(state)
        one_round(background, vector, noise(3, comm.rank))
        assert torch.equal(one, vector)

    run(2, work)


def test_which_tensors_are_compressed() -> None:
    shapes = [
        [torch.Size(s) for s in ((4, 4), (5, 4), (1, 90), (90,), ())],
        [torch.Size(s) for s in ((0, 8), (6, 2, 3), (3, 3, 1, 1))],
    ]
    vectors = [torch.zeros(0)] * 2
    found = matrices_of(vectors, shapes, rank=2)
    assert {key: (m.vector, m.size) for key, m in found.items()} == {
        "0.16.36": (0, (5, 4)),
        "1.0.36": (1, (6, 6)),
    }
    assert matrices_of(vectors, shapes, rank=3) == {}


def test_sent_bytes_and_the_name() -> None:
    def work(comm: Communicator) -> None:
        vector = torch.zeros(ELEMENTS)
        exchange = opened(comm, vector)
        p, q, plain = 2 * (24 + 8), 2 * (20 + 75), 31
        # Allreduce among two sends what it is given.
        assert one_round(exchange, vector, noise(0, comm.rank)) == 4 * (p + q + plain)
        assert exchange.name == "allreduce:powersgd,rank=2"
        assert exchange.lossless().codec.lossless

    run(2, work)


def test_nothing_to_compress() -> None:
    vector = torch.zeros(ELEMENTS)
    (comm,) = thread_comms(1)
    with pytest.raises(
        UserError, match=r"rank=64 cannot compress any of the model's 5 tensors.* Use a low"
    ):
        opened(comm, vector, rank=64)


def test_nan_passes_through_once() -> None:
    def work(comm: Communicator) -> None:
        vector = torch.zeros(ELEMENTS)
        exchange = opened(comm, vector)
        one_round(exchange, vector, noise(0, comm.rank))
        bad = noise(1, comm.rank)
        if comm.rank == 1:
            bad[7], bad[490] = torch.nan, torch.inf
        one_round(exchange, vector, bad)
        assert vector[:480].isnan().all()
        assert vector[490] == torch.inf
        rest = torch.cat([vector[480:490], vector[491:]])
        assert rest.isfinite().all()
        assert (errors_of(exchange.state_dict())[:480] == 0).all()
        # As if it were the first round.
        one_round(exchange, vector, noise(2, comm.rank))
        fresh = torch.zeros(ELEMENTS)
        one_round(opened(comm, fresh), fresh, noise(2, comm.rank))
        assert torch.equal(vector[:480], fresh[:480])

    run(2, work)


def test_zero_gradients_do_not_disable_later_ones() -> None:
    def work(comm: Communicator) -> None:
        vector = torch.zeros(ELEMENTS)
        exchange = opened(comm, vector)
        for _ in range(2):
            one_round(exchange, vector, torch.zeros(ELEMENTS))
            assert (vector == 0).all()
        # Columns that were zero have not died.
        matrix = noise(0, 7, 48).view(24, 2) @ noise(0, 8, 40).view(2, 20)
        gradient = torch.cat([matrix.flatten(), torch.zeros(ELEMENTS - 480)])
        one_round(exchange, vector, gradient)
        assert torch.allclose(vector, gradient, atol=1e-5)

    run(2, work)


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_other_dtypes_are_computed_in_float32(dtype: torch.dtype) -> None:
    def work(comm: Communicator) -> None:
        wide, vector = torch.zeros(ELEMENTS), torch.zeros(ELEMENTS, dtype=dtype)
        exact, exchange = opened(comm, wide), opened(comm, vector)
        for turn in range(3):
            gradient = noise(turn, comm.rank).to(dtype)
            one_round(exact, wide, gradient)
            one_round(exchange, vector, gradient)
            assert torch.equal(vector, wide.to(dtype))

    run(2, work)


def test_other_vectors_are_not_compressed() -> None:
    def work(comm: Communicator) -> None:
        prepared = torch.zeros(ELEMENTS)
        exchange = opened(comm, prepared)
        statistics = noise(0, comm.rank)
        comm.synchronize("a test")
        exchange.mean_(statistics, what="a test")
        assert torch.allclose(statistics, (noise(0, 0) + noise(0, 1)) / 2)
        assert exchange.mean_(prepared[:0], what="a test") == 0

    run(2, work)


def test_torch_products_give_the_same_numbers() -> None:
    """Matrices on GPUs use torch's products."""

    def work(comm: Communicator) -> None:
        vector, other = torch.zeros(ELEMENTS), torch.zeros(ELEMENTS)
        exchange, torchs = opened(comm, vector), opened(comm, other)
        for matrix in torchs._matrices.values():
            matrix.compiled = False
        for turn in range(6):
            one_round(exchange, vector, noise(turn, comm.rank), weight=0.5 + comm.rank)
            one_round(torchs, other, noise(turn, comm.rank), weight=0.5 + comm.rank)
            assert torch.allclose(vector, other, atol=2e-4)

    run(2, work)


@pytest.mark.parametrize("rank", [1, 2, 3, 4, 5, 8, 9])
@pytest.mark.parametrize(("rows", "columns"), [(12, 11), (13, 2049), (64, 576), (401, 20)])
def test_loops_against_numpy(rank: int, rows: int, columns: int) -> None:
    random = np.random.default_rng(rank)
    g, d = random.standard_normal((2, rows, columns)).astype(np.float32)
    p = random.standard_normal((rows, rank)).astype(np.float32)
    low_q, q = random.standard_normal((2, rank, columns)).astype(np.float32)
    low = np.empty_like(d)
    powersgd.expand(p, low_q, low)
    np.testing.assert_allclose(low, p.astype(float) @ low_q, atol=1e-5)
    after, fresh = d.copy(), p.copy()
    powersgd.absorb(g, np.float32(0.75), after, fresh, low_q, q)
    # Element by element the same operations: the error telescopes without a rounding too many.
    assert np.array_equal(after, np.float32(0.75) * g + (d - low))
    np.testing.assert_allclose(fresh, after.astype(float) @ q.T, atol=1e-3)
    powersgd.project(after, fresh, q)
    np.testing.assert_allclose(q, fresh.astype(float).T @ after, rtol=1e-4, atol=0.1)


@pytest.mark.parametrize("rank", [1, 4, 16])
def test_columns_become_orthonormal(rank: int) -> None:
    random = np.random.default_rng(rank)
    # Lengths from 1e-30 to 1, and nearly the same direction.
    p = random.standard_normal((300, 1)) + 1e-2 * random.standard_normal((300, rank))
    p = (p * np.logspace(-30, 0, rank)).astype(np.float32)
    made = p.copy()
    assert powersgd.orthogonalize(made)
    np.testing.assert_allclose(made.T.astype(float) @ made, np.eye(rank), atol=1e-6)
    q, _ = np.linalg.qr(p.astype(float) / np.linalg.norm(p.astype(float), axis=0))
    np.testing.assert_allclose(made @ made.T, q @ q.T, atol=1e-5)


def test_dependent_columns_become_zero() -> None:
    one, two = np.random.default_rng(0).standard_normal((2, 50))
    p = np.stack([np.zeros(50), one, 2 * one, two, one], axis=1).astype(np.float32)
    assert powersgd.orthogonalize(p)
    np.testing.assert_allclose(p.T @ p, np.diag([0, 1, 0, 1, 0]), atol=1e-6)
    p[3, 1] = np.nan
    assert not powersgd.orthogonalize(p)
