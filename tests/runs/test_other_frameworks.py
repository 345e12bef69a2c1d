"""The examples in JAX and PyTensor, with real workers."""

from __future__ import annotations

import shutil
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"

PRINTS_WEIGHTS = """\
import hashlib
import numpy
from {module} import DigitsMLP

class Checked(DigitsMLP):
    def cleanup(self):
        arrays = [getattr(param, "get_value", lambda: param)() for param in self.params]
        content = b"".join(numpy.asarray(array).tobytes() for array in arrays)
        # In one write, so that the lines of the workers do not mix.
        print(f"weights {{hashlib.sha256(content).hexdigest()}}\\n", end="", flush=True)
"""


@pytest.fixture
def model(
    request: pytest.FixtureRequest, cli: Any, tmp_path_factory: pytest.TempPathFactory
) -> str:
    """An example whose workers print a digest of their weights at the end."""
    # Not imported here: JAX starts threads, and other tests fork.
    if find_spec(request.param) is None:
        pytest.skip(f"needs arignote[{request.param}]")
    shutil.copy(EXAMPLES / f"{request.param}_model.py", cli.folder)
    (cli.folder / "checked.py").write_text(PRINTS_WEIGHTS.format(module=f"{request.param}_model"))
    # The tests share what PyTensor compiles.
    cli.environment["PYTENSOR_FLAGS"] = f"base_compiledir={tmp_path_factory.getbasetemp()}"
    return "checked.py:Checked"


def check_training(cli: Any, summary_of: Any, model: str, rule: str) -> None:
    ended = cli("train", model, "-n", "2", "--rule", rule, "--epochs", "4", "--out", "straight")
    assert summary_of(cli.folder / "straight")["metrics"]["accuracy"] > 0.7
    weights = [line for line in ended.out.splitlines() if line.startswith("weights ")]
    assert len(weights) == 2
    assert len(set(weights)) == (2 if rule.startswith("gosgd") else 1)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["easgd:period=5", "gosgd:p=0.2"])
@pytest.mark.parametrize("model", ["jax", "pytensor"], indirect=True)
def test_two_workers_train(cli: Any, summary_of: Any, model: str, rule: str) -> None:
    check_training(cli, summary_of, model, rule)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["jax", "pytensor"], indirect=True)
def test_a_resumed_run_ends_with_the_same_weights(cli: Any, summary_of: Any, model: str) -> None:
    check_training(cli, summary_of, model, "bsp")
    cli(
        "train", model, "-n", "2", "--rule", "bsp", "--epochs", "4", "--steps", "30", "--out", "run"
    )
    cli("train", "--resume", "run", "--steps", "0")
    digests = {summary_of(cli.folder / out)["weights_sha256"] for out in ("straight", "run")}
    assert len(digests) == 1
