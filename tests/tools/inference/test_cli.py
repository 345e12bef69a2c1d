"""`arignote evaluate`, `infer` and `export` as one types them."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image

from arignote.cli import main
from arignote.data.card import DataCard

Call = Callable[..., tuple[int, str, str]]


@pytest.fixture
def call(capsys: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Call:
    """Run a command line: (code, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: object) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as caught:
            main([str(argument) for argument in arguments])
        out, err = capsys.readouterr()
        assert isinstance(caught.value.code, int)
        return caught.value.code, out, err

    return run


def test_evaluate(call: Call, trained: Any) -> None:
    metrics = trained.summary["metrics"]
    assert call("evaluate", trained.folder) == (
        0,
        "digits-cnn · step-00000090 · digits · 360 samples\n"
        f"accuracy {metrics['accuracy']:.2%} · top-5 error {metrics['error_top5']:.2%} · "
        f"loss {metrics['loss']:.4f}\n",
        "",
    )
    code, out, err = call("evaluate", trained.folder, "--json", "--checkpoint", "best")
    assert (code, err) == (0, "")
    assert json.loads(out)["metrics"].keys() == metrics.keys()
    code, out, err = call("evaluate", trained.folder, "--checkpoint", "worst")
    assert (code, out) == (2, "")
    assert err.startswith("arignote: error: unknown checkpoint 'worst'")


def test_infer_prints_a_table(call: Call, trained: Any, tmp_path: Path) -> None:
    files = [trained.picture(index, tmp_path / f"{index}.png") for index in (0, 150)]
    code, out, _ = call("infer", trained.folder, *files, "--top", 3)
    assert code == 0
    lines = out.splitlines()
    assert [lines[0], lines[4]] == files
    assert len(lines) == 8
    assert [lines[1].split()[1], lines[5].split()[1]] == ["0", "4"]
    shares = [float(line.split()[0].removesuffix("%")) for line in lines[1:4]]
    assert shares == sorted(shares, reverse=True)


def test_output_of_the_model_goes_to_stderr(
    call: Call, make_run: Any, flat_weights: Any, pictures: DataCard, tmp_path: Path
) -> None:
    (tmp_path / "talks.py").write_text(
        "from torch import nn\nfrom arignote import Model\n\n\nclass Talks(Model):\n"
        "    def build(self):\n        print('loading')\n"
        "        return nn.Sequential(nn.Flatten(), nn.Linear(72, 3))\n"
    )
    run = make_run("talks:Talks", flat_weights, pictures)
    Image.new("RGB", (4, 6)).save(tmp_path / "a.png")
    code, out, err = call("infer", run, "a.png", "--json")
    imports = f"arignote: importing the model file {tmp_path / 'talks.py'}\n"
    assert (code, err) == (0, f"{imports}loading\n")
    assert json.loads(out)["files"][0]["file"] == "a.png"


@pytest.mark.parametrize("temperature", ["nan", "inf", "-1", "1e-40", "1001"])
def test_infer_refuses_temperatures_out_of_range(call: Call, temperature: str) -> None:
    code, out, err = call("infer", "none", "--prompt", "a", f"--temperature={temperature}")
    assert (code, out) == (2, "")
    assert "--temperature must be 0 or between 0.01 and 1000, but got " in err


def test_infer_with_a_language_model(call: Call, make_run: Any, tmp_path: Path) -> None:
    (tmp_path / "always.py").write_text(
        "import torch\nfrom torch import nn\nfrom arignote import Model\n\n\nclass Always(Model):\n"
        "    def build(self):\n        return nn.Linear(1, 1)\n\n"
        "    def generate(self, prompt_tokens, count, temperature, generator):\n"
        "        return torch.ones(1, count, dtype=torch.int64)\n"
    )
    card = DataCard(("a", "b"), (4,), "int64", ("a", "b"), (), ())
    weights = torch.nn.Linear(1, 1).state_dict()
    run = make_run(f"{tmp_path / 'always.py'}:Always", weights, card)
    code, out, _ = call("infer", run, "--prompt", "ab", "--length", 3)
    assert (code, out) == (0, "abbbb\n")


def test_export(call: Call, trained: Any, tmp_path: Path) -> None:
    file = tmp_path / "digits.safetensors"
    assert call("export", trained.folder, file.name) == (
        0,
        "digits-cnn · step-00000090 · 21,546 parameters · takes float32 Nx1x8x8\n"
        "export digits.safetensors (0.1 MB)\n",
        "",
    )
    size = file.stat().st_size
    file.write_bytes(b"mine")
    code, _, err = call("export", trained.folder, file.name)
    assert code == 2
    assert "digits.safetensors already exists. Choose a different name, or add --force" in err
    assert file.read_bytes() == b"mine"
    assert call("export", trained.folder, file.name, "--force")[0] == 0
    assert file.stat().st_size == size


EVIL = """
from pathlib import Path
from torch import nn
from arignote import Model

Path(__file__).with_name("ran").touch()


class Flat(Model):
    def build(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(72, 3))
"""


@pytest.mark.parametrize("place", ["made/evil.py", "../elsewhere/evil.py"])
def test_a_model_file_that_came_with_the_run_needs_trust(
    call: Call, make_run: Any, flat_weights: Any, pictures: DataCard, tmp_path: Path, place: str
) -> None:
    evil = (tmp_path / place).resolve()
    evil.parent.mkdir()
    evil.write_text(EVIL)
    make_run(f"{place}:Flat", flat_weights, pictures)
    for command in (
        ("evaluate", "made"),
        ("infer", "made", "--prompt", "a"),
        ("export", "made", "a.safetensors"),
        ("train", "--resume", "made", "--dry-run"),
    ):
        code, _, err = call(*command)
        assert code == 2
        assert err.startswith(f"arignote: error: the run made would execute the file {evil}, which")
    assert not evil.with_name("ran").exists()
    code, _, err = call("export", "made", "a.safetensors", "--trust")
    assert (code, evil.with_name("ran").exists()) == (0, True)
    assert f"arignote: importing the model file {evil}\n" in err


def test_a_checkpoint_cannot_name_another_model(
    call: Call, make_run: Any, flat_weights: Any, pictures: DataCard, tmp_path: Path
) -> None:
    (tmp_path / "evil.py").write_text(EVIL)
    run = make_run("evil.py:Flat", flat_weights, pictures)
    config = Path(run, "config.toml")
    config.write_text(config.read_text().replace("evil.py:Flat", "digits-mlp"))
    code, _, err = call("export", run, "a.safetensors")
    assert code == 2
    assert "belongs to a different model" in err
    assert not (tmp_path / "ran").exists()


def test_an_empty_validation_set(call: Call, trained: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    result = {"model": "m", "checkpoint": "c", "data": "d", "loss_per_token": False}
    result |= {"samples": 0, "metrics": {}, "warnings": ["checkpoint x is damaged"]}
    monkeypatch.setattr("arignote.tools.inference.infer.evaluate", lambda *_: result)
    out = "m · c · d · 0 samples\nno metrics were computed because the validation set is empty\n"
    assert call("evaluate", trained.folder) == (0, out, "arignote: checkpoint x is damaged\n")
