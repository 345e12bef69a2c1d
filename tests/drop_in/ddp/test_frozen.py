"""The frozen weights and buffers of unlike machines and of quantized models."""

from pathlib import Path

import pytest
from torch_launch import run_workers


@pytest.mark.parametrize(
    "variables",
    [{"ARIGNOTE_RULE": "bsp"}, pytest.param({}, marks=pytest.mark.slow)],
    ids=["ddp", "attach"],
)
def test_other_dtypes_and_tensor_subclasses_keep_their_values(cli, variables):
    run_workers(cli, 2, Path(__file__).parent / "user_scripts/frozen.py", **variables)
