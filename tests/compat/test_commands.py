"""Commands and options of the first release, called in this process."""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

import arignote
from arignote.cli import main
from arignote.compat.reports import bench_keys
from arignote.compat.theano_mpi import session
from arignote.config.load import read_file
from arignote.launch import train


@pytest.fixture
def call(capsys, tmp_path, monkeypatch):
    """Run a command line in an empty folder, and return its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)

    def run(line, code=0):
        with pytest.raises(SystemExit) as caught:
            main(line.split())
        printed = capsys.readouterr()
        assert caught.value.code == code, printed
        return printed

    return run


@pytest.fixture
def started(monkeypatch):
    """The settings of the runs that `arignote train` would have started."""
    found = []
    monkeypatch.setattr(train, "train", lambda settings, *_, **__: found.append(settings))
    return found


def test_settings_from_the_model_a_file_and_the_command_line(call, started):
    Path("m.py").write_text(
        "class M:\n  defaults = {'run.data': 'digits', 'train.batch_norm': 'synchronised'}"
    )
    Path("c.toml").write_text("run.rule='bsp:scheme=weights'\nloading.start='worker'\n")
    lines = call("train m.py:M -c c.toml --exchange swap --set loading.normalise=device").err
    (settings,) = started
    assert (str(settings.run.rule), str(settings.run.exchange)) == ("swap:period=1", "asa:fp32")
    assert (settings.train.batch_norm, settings.loading.normalize) == ("synchronized", "device")
    assert [line.startswith("arignote: deprecated: ") for line in lines.splitlines()] == [True] * 4


def test_pair_is_no_mean(call):
    said = call("train digits-mlp --rule local-sgd --exchange pair", 2).err
    assert "local-sgd needs to average them" in said


def test_a_cfg_file_is_theano_mpis_or_toml(call, started):
    Path("session.cfg").write_text(
        "MODELFILE=theanompi.models.cifar10\nMODELCLASS=Cifar10_model\nDEVICES=cpu0,cpu1\n"
    )
    Path("toml.cfg").write_text("[run]\nmodel='digits-mlp'\n")
    assert "Use a TOML file" in call("train -c session.cfg --data synthetic:3x32x32,10").err
    assert call("train -c toml.cfg").err == ""
    found = [(settings.run.model, settings.launch.workers) for settings in started]
    assert found == [("cifar10-toy", 2), ("digits-mlp", 1)]
    assert "cannot find the config file 'none.cfg'" in call("train -c none.cfg", 2).err


def test_theano_mpis_names_in_python(monkeypatch):
    seen = []

    def start(command):
        seen.append(read_file(Path(command[-1])))
        return SimpleNamespace(wait=lambda: 0)

    monkeypatch.setattr(session, "subprocess", SimpleNamespace(Popen=start))
    monkeypatch.setattr(session, "check", lambda settings: None)
    rule = arignote.BSP("avg", "swap")
    with pytest.warns(
        DeprecationWarning, match="has been (replaced by|renamed to)|is now"
    ) as warned:
        rule.init(
            ["a:cpu0,cpu1", "b:cpu0"],
            "theanompi.models.cifar10",
            "Cifar10_model",
            settings={"loading.normalise": "device"},
        )
    rule.wait()
    (found,) = seen
    assert [warning.filename for warning in warned] == [__file__] * 3
    assert (found["run"]["model"], found["run"]["rule"]) == ("cifar10-toy", "swap:period=1")
    assert (found["launch"]["hosts"], found["loading"]["normalize"]) == (["a:2", "b:1"], "device")


def test_submit(call, tmp_path, monkeypatch):
    line = "submit digits-mlp --out r --job-name mine --partition gpu --sbatch=--account=me"
    script, said = call(line)
    for option in ("job-name=mine", "partition=gpu", "account=me"):
        assert f"#SBATCH --{option}\n" in script
    assert "job-name=digits-mlp" not in script
    assert "| sbatch --job-name=mine --partition=gpu --account=me\n" in said
    assert "Use -n" in call("submit digits-mlp --sbatch=--ntasks=3", 2).err
    assert "expected an sbatch option" in call("submit digits-mlp --sbatch=account", 2).err
    assert "grace_seconds=3600 " in call("submit digits-mlp --save-before 7200").out

    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(tmp_path))
        assert "sbatch was not found on PATH" in call(f"{line} --go", 2).err
        patch.setenv("PATH", f"{tmp_path}:{os.defpath}")
        Path("sbatch").write_text("#!/bin/sh\ncat > received; echo '17;cluster'\n")
        Path("sbatch").chmod(0o755)
        assert call(f"{line} --to job.sh --go").out.startswith("submitted job 17: run directory r,")
        assert Path("received").read_text() == Path("job.sh").read_text() == script
        Path("sbatch").write_text("#!/bin/sh\necho 'sbatch: error: no partition' >&2; exit 1\n")
        assert "Slurm rejected the job: no partition" in call(f"{line} --go", 2).err


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion(call, shell):
    assert f"_ARIGNOTE_COMPLETE={shell}_complete" in call(f"completion {shell}").out


def test_list_augmentations(call):
    assert "randaugment       n=2,m=9\n" in call("list augmentations").out


def test_prepare_and_data(call):
    pixels = np.random.default_rng(0).integers(0, 256, (30, 8, 8, 3), dtype=np.uint8)
    with tarfile.open("photos.tar", "w") as tar:
        for number, image in enumerate(pixels):
            Image.fromarray(image).save("image.png")
            tar.add("image.png", f"class{number % 2}_{number}.png")
    naming = "--class-from-name --val-share 0.4"
    call(f"prepare photos.tar out --size 8 {naming}")
    stored = np.load("out/x_train.npy")
    assert f"training    {len(stored)} images\nvalidation  {30 - len(stored)} " in (
        call("data info out").out
    )
    for line in ("data mean out", f"data mean photos.tar {naming}"):
        numbers = [[float(word) for word in x.split()[1:]] for x in call(line).out.splitlines()]
        assert np.allclose(numbers, [stored.mean((0, 1, 2)), stored.std((0, 1, 2))], atol=1e-4)
    assert "run.data=shards:out is now written prepared:out" in (
        call("train digits-mlp --data shards:out --dry-run").err
    )

    assert "all 5 files match their checksums" in call("data verify out").out
    stored[0, 0, 0, 0] ^= 1
    np.save("out/x_train.npy", stored)
    call(f"prepare photos.tar out --size 8 {naming}")
    assert call("data verify out", 2).out.startswith("out/x_train.npy is corrupted")

    call(f"prepare photos.tar out --size 4 {naming}", 2)
    Path("out/notes.txt").touch()
    said = call(f"prepare photos.tar out --size 4 {naming} --force", 2).err
    assert "contains other files (notes.txt)" in said
    assert np.array_equal(np.load("out/x_train.npy"), stored)
    Path("out/notes.txt").unlink()
    call(f"prepare photos.tar out --size 4 {naming} --force")
    assert "size        4x4" in call("data info out").out
    call("data verify out")

    Path("out/SHA256SUMS").write_text("")
    assert "the checksums in out are corrupted" in call("data verify out", 2).err
    Path("out/SHA256SUMS").unlink()
    assert "has no checksums" in call("data verify out", 2).err
    # Arrays of the user's own have the same names as ours.
    Path("out/prepare.json").unlink()
    assert "contains other files" in call(f"prepare photos.tar out {naming} --force", 2).err
    assert "is not a prepared dataset" in call("data info out", 2).err
    assert "add --class-from-name" in call("prepare photos.tar new --val-share 0.4", 2).err


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("straggler --rules bsp,nothing", "unknown rule 'nothing'"),
        ("straggler --servers 1", "does not use a parameter server"),
        ("straggler -n 1", "needs at least two workers"),
        ("centre --rule bsp", "expected easgd or asgd"),
        ("exchange --plot a.txt", "must end in one of .png"),
        ("exchange --plot no/a.png", "the directory 'no' does not exist"),
        ("loader --class-from-name", "--class-from-name requires --data"),
        ("loader --loaders none", "expected positive integers"),
    ],
)
def test_mistakes_in_a_benchmark(call, line, message):
    assert message in call(f"bench {line}", 2).err


@pytest.mark.parametrize(("steps", "name"), [(None, "one worker"), (3, "one_worker")])
def test_rows_of_a_benchmark_have_the_old_keys_too(steps, name):
    row = {"group": "9,610 parameters", "name": "one worker", "quartiles": [1, 2], "sent_bytes": 5}
    row["ratios"] = {"one worker": 1.0}
    report = {"machine": {"arignote": "abc", "threads": 2}, "rows": [row]}
    found = bench_keys(json.loads(json.dumps(report)), "step", {"load": 0.5, "steps": steps})
    assert (found["commit"], found["machine"]["threads_per_worker"]) == ("abc", 2)
    assert found["rows"] == [
        row
        | {"name": name, "elements": 9610, "spread": [1, 2], "wire_bytes": 5}
        | {"ratios": {"one worker": 1.0, "one_worker": 1.0}}
    ]
