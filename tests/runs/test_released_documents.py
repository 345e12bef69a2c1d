"""The commands and examples in the README and the docs of each release still work.

The pages come from git. What today's pages hold word for word is left to test_documents.py
and the tests of the recorded pages, unless it needs other hosts. What several releases share runs
once.
"""

from __future__ import annotations

import ast
import io
import os
import re
import shlex
import shutil
import struct
import subprocess
import sys
import tarfile
import textwrap
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from arignote.cli import main
from arignote.launch import resize, script, train
from arignote.launch_common.placement import place
from arignote.tools.doctor import checks as doctor
from arignote.tools.doctor import self_test, without_ssh

ROOT = Path(__file__).parents[2]
RELEASES = ("ca5bfa8", "b4032a4", "e36254d8", "a5c4da92", "317d2b65", "1371dbc2", "7facc08c")
RELEASES += ("e0b3fd42", "ea12dc66", "bd396e4a", "64c900c2", "0806e4c4", "8f141868")
PAGE = r"README\.md|CONTRIBUTING\.md|docs/(recipes/)?[\w-]+\.md"
pytestmark = pytest.mark.slow

ONLY_CHECKED = {
    r"--devices cuda": "needs GPUs",
    r"^arignote resize": "needs a run that goes on meanwhile; tests/runs/test_resize.py has one",
    r"^(salloc|bsub) ": "needs a scheduler",
    r"--hosts|--hostfile|--nnodes": "needs other hosts",
    r"my_transforms\.py": "needs torchvision and albumentations",
}
"""Commands that cannot run here, with the reason. Their options and settings are checked."""
NOT_RUN = {
    "pyarrow.parquet.write_table": "only calls pyarrow",
    "scipy.io.loadmat": "needs ImageNet's development kit, and only calls SciPy",
    "trainer.train(resume_from_checkpoint": "only calls the Hugging Face Trainer",
    "datasets.CIFAR10": "needs torchvision and CIFAR-10's files",
}
"""Examples in Python that cannot run here, with the reason. They are only compiled."""
PLACEHOLDERS = {
    r"/data/train-\{000\.\.146\}": "wds/train-{000..000}",
    r"(\w+):DIR": r"\1:\1",
    r"\b(DIR|SRC)\b": "photos",
    r"--data \.\.\.": "--data synthetic:3x32x32,10",
    r"/shared/": "shared/",
    r"--copy ~/corpus": "--copy textfolder",
    # With a rule, the pages mean a script for DDP by this name, and otherwise an own loop.
    r"(--rule \S+) train\.py": r"\1 examples/ddp_digits.py",
    r" &$| [|>] .*": "",
}
SHORTER = {
    r"^train .*(--data|--rule)": "--steps=2 --batch-size=2",
    r"^train (?!.*(--data|--rule))": "--epochs=2",
    r"^bench": "--seconds=0.1",
    r"^predict": "--seconds=1",
    r"^bench exchange": "--elements=1000,10000",
    r"^bench step": "--model=digits-mlp",
    r"^bench loader": "--batch-size=2 --images=8",
    r"^compare": "--epochs=1",
}


@cache
def git(*arguments: str) -> bytes:
    """The output; empty if there is no git, or no such commit."""
    if shutil.which("git") is None:
        return b""
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False).stdout


def archive(release: str) -> tarfile.TarFile:
    paths = ("README.md", "CONTRIBUTING.md", "docs", "examples")
    return tarfile.open(fileobj=io.BytesIO(git("archive", release, *paths)))


@cache
def texts(release: str) -> dict[str, str]:
    """The pages and examples of a release, or today's if `release` is empty, by path."""
    if not release:
        paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.py")]
        return {str(path.relative_to(ROOT)): path.read_text() for path in paths}
    with archive(release) as tar:
        names = [name for name in tar.getnames() if name.endswith((".md", ".py"))]
        return {name: tar.extractfile(name).read().decode() for name in names}


def blocks(release: str) -> list[tuple[str, str, str, str]]:
    """(page, the mark above, language, code) of each block of code."""
    pattern = r"(?:<!-- ([^\n]*) -->\n)?^```(\w*)\n(.*?)^```"
    return [
        (page, *block)
        for page, text in texts(release).items()
        if re.fullmatch(PAGE, page) and page != "docs/upgrading.md"
        for block in re.findall(pattern, text, re.M | re.S)
    ]


@cache
def files(release: str) -> dict[str, str]:
    """The Python files that commands name."""
    found = {path: code for path, code in texts(release).items() if path.endswith(".py")}
    for _, mark, _, code in blocks(release):
        if mark.startswith("file: "):
            found[mark.removeprefix("file: ")] = code
    own = {"train.py": "examples/plain_loop.py", "my_package/models.py": "my_model.py"}
    return found | {name: found[source] for name, source in own.items() if source in found}


@cache
def without_comments(code: str) -> str:
    """The statements of a program, also without its docstrings."""
    tree = ast.parse(code)
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ""
    return ast.unparse(tree)


def filled_in(line: str) -> str:
    """The arguments of a command, with real names in the place of its placeholders."""
    line = line.partition("arignote ")[2]
    for pattern, replacement in PLACEHOLDERS.items():
        line = re.sub(pattern, replacement, line)
    return line


def commands(release: str) -> dict[tuple[str, ...], str]:
    """The lines that call `arignote`, by their words and the programs that they name."""
    found = {}
    for _, _, language, code in blocks(release):
        for line in code.replace("\\\n", " ").splitlines() * (language in ("", "bash", "console")):
            line = " ".join(line.removeprefix("$ ").partition(" #")[0].split())
            if re.match(r"((salloc|bsub) .*|(\w+=\S+ )+)?arignote ", line):
                parts = re.split(r"([\w/]+\.py)", line if why_not(line) else filled_in(line))
                known = files(release)
                key = (without_comments(known[part]) if part in known else part for part in parts)
                found.setdefault(tuple(key), line)
    return found


HAS_HISTORY = all(git("rev-parse", "--quiet", "--verify", f"{r}^{{commit}}") for r in RELEASES)
NO_HISTORY = [pytest.param("", "", marks=pytest.mark.skip("needs the project's git history"))]


def released_commands() -> list[tuple[str, str]]:
    seen, found = set(), []
    today = commands("")
    for release in RELEASES:
        for key, line in commands(release).items():
            if key not in seen and (key not in today or why_not(line) or " submit " in line):
                found.append((release, line))
            seen.add(key)
    return found


def released_examples() -> list[tuple[str, str]]:
    """(release, page) if the page has fragments that neither today's nor an earlier one has."""
    seen, found = {code for *_, code in blocks("")}, []
    for release in RELEASES:
        for page, mark, language, code in blocks(release):
            if language in ("python", "diff") and not mark and code not in seen:
                seen.add(code)
                found.append((release, page))
    return list(dict.fromkeys(found))


def why_not(line: str) -> str:
    return next((why for pattern, why in ONLY_CHECKED.items() if re.search(pattern, line)), "")


def write_data(folder: Path) -> None:
    """A few random samples in each format that the pages name."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    random = np.random.default_rng(0)
    for name in ("wds", "cifar10", "parquet", "npy", "idx"):
        (folder / name).mkdir()
    for name, target in {"imagefolder": "photos", "hf": "wds"}.items():
        (folder / name).symlink_to(target)
    for split, other, mnist in (("train", "train", "train"), ("val", "test", "t10k")):
        pixels, labels = random.integers(0, 256, (20, 32, 32, 3), np.uint8), np.arange(20) % 10
        encoded = []
        with (
            tarfile.open(folder / f"wds/{split}-000.tar", "w") as shard,
            tarfile.open(folder / "photos.tar", "a") as named,
        ):
            for number, (image, label) in enumerate(zip(pixels, labels, strict=True)):
                path = folder / f"photos/{split}/{label}/{number}.jpg"
                text = folder / f"textfolder/{split}/{label % 2}/{number}.txt"
                for file in (path, text):
                    file.parent.mkdir(parents=True, exist_ok=True)
                Image.fromarray(image).save(path)
                text.write_text(f"a film with {label} stars")
                (folder / "label").write_text(str(label))
                shard.add(path, path.name)
                shard.add(folder / "label", f"{number}.cls")
                named.add(path, f"class{label % 2}_{split}{number}.jpg")
                encoded.append(path.read_bytes())
        table = pa.table({"image": encoded, "label": labels})
        pq.write_table(table, folder / f"parquet/{other}-00000-of-00001.parquet")
        records = np.column_stack([labels.astype(np.uint8), pixels.reshape(20, -1)])
        names = [f"data_batch_{i}" for i in range(1, 6)] if split == "train" else ["test_batch"]
        for name in names:
            records.tofile(folder / f"cifar10/{name}.bin")
        small = np.ascontiguousarray(pixels[:, :8, :8, 0])
        np.save(folder / f"npy/x_{other}.npy", small)
        np.save(folder / f"npy/y_{other}.npy", labels)
        images = struct.pack(">4I", 0x803, *small.shape) + small.tobytes()
        (folder / f"idx/{mnist}-images-idx3-ubyte").write_bytes(images)
        classes = struct.pack(">2I", 0x801, 20) + labels.astype(np.uint8).tobytes()
        (folder / f"idx/{mnist}-labels-idx1-ubyte").write_bytes(classes)
    Image.fromarray(small[0]).save(folder / "digit.png")
    (folder / "FILE").write_text("To be, or not to be, that is the question.\n" * 200)
    (folder / "reviews.csv").write_text("text,stars\n" + "a good film,1\na bad film,0\n" * 20)
    (folder / "hosts.txt").write_text("node1 slots=4\nnode2:4\n")
    torch.save({"1.weight": torch.zeros(128, 64)}, folder / "resnet18.pth")
    (folder / "bin").mkdir()
    # Of the reader's own programs and scripts, only the names are checked.
    programs = {"sbatch": "bash -n && echo 1", "trl": "", "axolotl": "", "deepspeed": ""}
    for name, code in programs.items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{code}\n")
        (folder / "bin" / name).chmod(0o755)
    for name in ("fixed.py", "evaluates.py", "run_clm.py"):
        (folder / name).touch()


@pytest.fixture(scope="module")
def folder_of(tmp_path_factory):
    """For each release, one folder with its examples, the files of its pages, and data."""

    @cache
    def make(release: str) -> Path:
        folder = tmp_path_factory.mktemp(release)
        for name, code in {**files(release), "docs/README.md": ""}.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(code)
        write_data(folder)
        # The first release read shards there; the second, WebDataset's tars.
        if release != RELEASES[0]:
            (folder / "shards").symlink_to("wds")
        return folder

    return make


def make_what_it_reads(cli, line: str) -> None:
    """Run the commands that the pages have before this one, unless that has happened."""
    for name in re.findall(r"(?<!--out )(?<!/)\bruns/\w+", line):
        if not (cli.folder / "runs/mine").exists():
            cli("train", "my_model.py:MyNet", "-n", "2", "--epochs=2", "--out", "runs/mine")
        if not (cli.folder / name).exists():
            shutil.copytree(cli.folder / "runs/mine", cli.folder / name)
    for name in re.findall(r"(?:shards:|prepared:|data \w+ )(shards|OUT)", line):
        if not (cli.folder / name).exists():
            cli("prepare", "photos", name, *["--size=32"] * (name == "shards"))


@pytest.mark.parametrize(("release", "line"), released_commands() if HAS_HISTORY else NO_HISTORY)
def test_command(cli, folder_of, monkeypatch, release, line):
    cli.folder, reason = folder_of(release), why_not(line)
    cli.environment["PATH"] = f"{cli.folder / 'bin'}{os.pathsep}{cli.environment['PATH']}"
    line = filled_in(line)
    make_what_it_reads(cli, line)
    if reason:
        only_check(cli.folder, monkeypatch, line)
        return
    for package in ("jax", "pytensor", "lightning", "accelerate", "tensorboard"):
        if package in line and find_spec(package) is None:
            pytest.skip(f"needs {package}")
    shorter = [options for pattern, options in SHORTER.items() if re.search(pattern, line)]
    printed = cli(*shlex.split(" ".join([line, *shorter]))).out
    assert "finished" in printed or not line.startswith("train")
    if "plain_loop" in line:
        assert float(re.search(r"n = 2: accuracy (\S+),", printed)[1]) > 0.97


def only_check(folder: Path, monkeypatch, line: str) -> None:
    """Run a command in this process, up to where it would start or reach other processes."""
    reached = []

    def examine(settings, **_):
        reached.append(place(settings))
        return doctor.Diagnosis(hosts={}, mpi={}, advice=[])

    def stop(settings, *_):
        reached.append(place(settings))
        raise SystemExit(0)

    def meet(others, *_, **__):
        reached.append(others)
        raise SystemExit(0)

    monkeypatch.chdir(folder)
    monkeypatch.setenv("PATH", str(folder / "bin"), prepend=os.pathsep)
    for name in re.findall(r'"([A-Z_]+)"', line):
        monkeypatch.setenv(name, "made-up")
    monkeypatch.setattr(doctor, "examine", examine)
    monkeypatch.setattr(without_ssh, "examine_together", meet)
    monkeypatch.setattr("arignote.tools.doctor.over_ssh.run_probe", meet)
    monkeypatch.setattr(self_test, "try_training", stop)
    monkeypatch.setattr(script, "prepare_script", stop)
    monkeypatch.setattr("arignote.ssh.run.run_over_ssh", meet)
    monkeypatch.setattr(train, "train", lambda settings, *_, **__: reached.append(settings))
    monkeypatch.setattr(resize, "ask", lambda _, launch, **__: reached.append(launch))
    if re.search("--devices cuda|my_transforms", line) and "--hosts" not in line:
        # What this machine lacks is not looked for if the workers are elsewhere.
        line += " --hosts node1:4"
    with pytest.raises(SystemExit) as ended:
        main(shlex.split(line))
    assert (ended.value.code, len(reached)) == (0, 1)


SETUP = """\
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset
import arignote

torch.manual_seed(0)
models = model, netG, netD = nn.Linear(4, 2), nn.Linear(4, 2), nn.Linear(4, 2)
optimizer, optimizerG, optimizerD = (torch.optim.SGD(m.parameters(), 0.1) for m in models)
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)
real, labels = torch.randn(24, 4), torch.zeros(24, dtype=torch.long)
dataset = data = TensorDataset(real, labels)
loader, loss_fn, loss_of = DataLoader(data, 4), nn.CrossEntropyLoss(), nn.CrossEntropyLoss()
epoch, epochs, accuracy, loss = 0, 2, 0.5, torch.tensor(1.0)
writer = type("Writer", (), {"add_scalar": print})
parameters = list(model.parameters())
"""
"""What the readers of the fragments have."""
FORWARD = """\
optimizer.zero_grad()
images = texts = models[0](real + arignote.rank())
logits, targets, loss = images.view(4, 6, 2), labels.view(4, 6), loss_fn(images, labels)
"""
"""Fragments about the details of an own loop each follow a forward pass."""
ATTACH = "replica = arignote.attach(model, optimizer)\nloader = replica.shard(loader)\n"
"""The reference assumes these lines from the page before it."""
PROCESS_GROUP = """\
import torch.distributed as dist
dist.init_process_group("gloo")
state = model.state_dict()
"""
"""The page about files assumes a script that uses `torch.distributed` directly."""
VALIDATION_LOOP = "seed = 0\nfor validation_loss, good_enough in (2.0, 1.0), (0.5, 1.0):\n"
"""The fragment about early stopping belongs in a loop, and the one after it needs a seed."""


@pytest.mark.parametrize(("release", "page"), released_examples() if HAS_HISTORY else NO_HISTORY)
def test_fragments(cli, folder_of, release, page):
    """The fragments of a page are one script, except those that start a run themselves."""
    cli.folder, script = folder_of(release), ""
    for _, mark, language, code in (block for block in blocks(release) if block[0] == page):
        if mark or language not in ("python", "diff"):
            continue
        if any(call in code for call in NOT_RUN):
            compile(code, page, "exec")
        elif "rule.wait()" in code:
            command = [sys.executable, "-c", code]
            subprocess.run(command, cwd=cli.folder, env=cli.environment, check=True)
        elif (release, page) == ("e36254d8", "docs/own-loop.md"):
            script += FORWARD + code
        elif page == "docs/loop-reference.md":
            script = (script or ATTACH) + FORWARD + code
        elif page == "docs/files.md":
            script = (script or PROCESS_GROUP) + code
        elif page == "docs/troubleshooting.md" and "good_enough" in code:
            script += PROCESS_GROUP + VALIDATION_LOOP + textwrap.indent(code, "    ")
        else:
            script += re.sub(r"^(-.*\n|[+ ])", "", code, flags=re.M) if language == "diff" else code
    if script:
        (cli.folder / "fragments.py").write_text(f"{SETUP}{script}\narignote.print('done')\n")
        assert cli("run", "-n", "2", "fragments.py").out.endswith("done\n")


@pytest.mark.skipif(not HAS_HISTORY, reason="needs git's history")
def test_the_pages_of_0_9_0_and_later_keep_their_addresses():
    for release in RELEASES[RELEASES.index("bd396e4a") :]:
        assert [page for page in texts(release) if not (ROOT / page).exists()] == []
