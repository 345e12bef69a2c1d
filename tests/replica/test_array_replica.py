"""A replica of arrays that a model updates itself: NumPy's, torch's, PyTensor's and JAX's."""

from __future__ import annotations

import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from arignote.base.errors import UserError
from arignote.engine.state_files import load_state, save_state
from arignote.replica.array_replica import ArrayReplica


class Shared:
    """A shared variable, as PyTensor has them."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def get_value(self, *, borrow: bool = False) -> Any:
        return self.value if borrow else self.value.copy()

    def set_value(self, value: Any) -> None:
        self.value = value.copy()


class Frozen:
    """An array that nobody can write to, with the part of the array API standard that we need."""

    def __init__(self, value: Any) -> None:
        self.value, self.dtype = value, value.dtype

    def __dlpack__(self, **options: Any) -> Any:
        return self.value.__dlpack__(**options)

    def __dlpack_device__(self) -> Any:
        return self.value.__dlpack_device__()

    def __array_namespace__(self) -> Any:
        return SimpleNamespace(asarray=lambda value, copy: Frozen(np.array(value, copy=copy)))


def plain(elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    return torch.zeros(elements, dtype=dtype, device=device)


def replica_of(*params: Any) -> tuple[Any, ArrayReplica]:
    model = SimpleNamespace(params=list(params))
    return model, ArrayReplica(model, allocate=plain)


def values(array: Any) -> Any:
    return np.asarray(getattr(array, "value", array)).tolist()


@pytest.mark.parametrize("kind", [np.array, torch.tensor, Shared, Frozen])
def test_round_trip(kind: Any) -> None:
    make = kind if kind in (np.array, torch.tensor) else lambda value: kind(np.array(value))
    model, replica = replica_of(make([[0.0, 1.0], [2.0, 3.0]]), make(4.0))
    before = list(model.params)
    assert [vector.tolist() for vector in replica.parameters] == [[0, 1, 2, 3, 4]]
    replica.parameters[0].mul_(2)
    replica.publish_parameters()
    assert list(map(values, model.params)) == [[[0, 2], [4, 6]], 8]
    is_in_place = [new is old for new, old in zip(model.params, before, strict=True)]
    assert is_in_place == [kind is not Frozen] * 2
    # The next exchange must not change what the model has.
    replica.parameters[0].zero_()
    assert list(map(values, model.params)) == [[[0, 2], [4, 6]], 8]


def test_arrays_that_the_model_has_replaced_are_read_again() -> None:
    model, replica = replica_of(np.zeros(2))
    assert replica.parameters[0].tolist() == [0, 0]
    model.params = [np.ones(2)]
    replica.collect_parameters()
    assert replica.parameters[0].tolist() == [1, 1]
    assert replica.named_tensors()["params.0"].tolist() == [1, 1]


def test_each_dtype_has_a_vector_and_a_tuple_stays_one() -> None:
    params = Frozen(np.zeros(1)), np.ones(2, np.float32), np.full(1, 2.0)
    model = SimpleNamespace(params=params)
    replica = ArrayReplica(model, allocate=plain)
    assert [vector.tolist() for vector in replica.parameters] == [[0, 2], [1, 1]]
    replica.load_named_tensors({f"params.{i}": torch.tensor([i + 5.0]) for i in range(3)})
    assert isinstance(model.params, tuple)
    assert list(map(values, model.params)) == [[5], [6, 6], [7]]
    assert [vector.tolist() for vector in replica.parameters] == [[5, 7], [6, 6]]


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ([], "the model's params list is empty, so there is nothing to synchronize"),
        ([np.zeros(1), [1.0]], r"params\[1\] must be a writable NumPy array.* is a list"),
        ([np.float32(1)], r"params\[0\] must be a writable .* is a float32"),
        ([np.zeros(1), "text"], r"params\[1\] must be a writable .* is a str"),
        ([np.broadcast_to(np.zeros(1), 3)], r"params\[0\] must be a writable .* is a ndarray"),
        ([Shared("text")], r"params\[0\] must be a writable .* is a str"),
        ([np.zeros(3, int)], r"params\[0\] is int64 \(3,\), but only floating-point arrays"),
    ],
)
def test_params_must_be_arrays_of_floats(params: list[Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        replica_of(*params)


def test_params_must_be_a_list() -> None:
    with pytest.raises(UserError, match="must be a list of arrays, but it is a ndarray"):
        ArrayReplica(SimpleNamespace(params=np.zeros((2, 3))), allocate=plain)


@pytest.mark.parametrize(
    ("later", "message"),
    [
        (
            [np.zeros(3)],
            r"params\[0\] changed from float64 \(2,\) to float64 \(3,\)\. The train_iter",
        ),
        ([np.zeros(2, np.float32)], r"changed from float64 \(2,\) to float32 \(2,\)"),
        ([np.zeros(2)] * 2, r"params list changed from 1 to 2"),
    ],
)
def test_params_must_keep_their_shape_and_dtype(later: list[Any], message: str) -> None:
    model, replica = replica_of(np.zeros(2))
    model.params = later
    with pytest.raises(UserError, match=message):
        _ = replica.parameters


def test_shared_learning_rate_and_momentum_are_saved(tmp_path: Path) -> None:
    model, replica = replica_of(np.zeros(2))
    assert math.isnan(replica.learning_rate)
    model.shared_lr, model.vels = Shared(np.array(0.5)), [Shared(np.ones(2))]
    assert replica.learning_rate == 0.5
    save_state(tmp_path / "state", replica.optimizer_state())
    model.shared_lr, model.vels = Shared(np.array(0.0)), [Shared(np.zeros(2))]
    replica.load_optimizer_state(load_state(tmp_path / "state"))
    assert (values(model.shared_lr), values(model.vels[0])) == (0.5, [1, 1])
