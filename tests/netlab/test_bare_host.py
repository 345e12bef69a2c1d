"""A host with no Python, none of its libraries and no rsync trains under another user name."""

import json
import os
import re
import shutil
import stat
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import small_python
import supplied_timings
from unlike_hosts import GUEST_HOME

import arignote

pytestmark = pytest.mark.cold

VERSION = sysconfig.get_python_version()
HIDDEN = (
    *("bin/python*", "bin/rsync", "lib/python3*", "local/lib/python3*", "include/python3*"),
    *("include/*/python3*", "lib/ssl/cert*"),
    *(f"lib/*/lib{name}*.so*" for name in ("python", "expat", "ffi", "ssl", "bz2")),
)
"""The files in /usr that host b does not have. SQLite stays, because newer sshd builds need it."""
FACTS = """
import ctypes, getpass, json, os, shutil, signal, sqlite3, ssl, subprocess, sys, sysconfig, torch
rank, is_first = int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
if rank and not is_first:
    facts = dict(user=getpass.getuser(), prefix=sys.base_prefix, rsync=shutil.which("rsync"))
    facts["certificates"] = ssl.create_default_context().cert_store_stats()["x509_ca"]
    facts["hello"] = subprocess.check_output(["hello"], text=True).strip()
    from arignote.launch.host_facts import find_c_compiler
    facts["compiler"] = find_c_compiler()
    with open("facts.json", "w") as file:
        json.dump(facts, file)
"""
LOOP = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
model(torch.randn(8, 4)).sum().backward()
if rank and is_first:
    os.kill(os.getpid(), signal.SIGKILL)
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""
TRAINER = """
import transformers
from transformers.trainer_utils import get_last_checkpoint

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Watch(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print("worker", rank, "begins at", state.global_step, flush=True)
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 8 and rank and is_first:
            os.kill(os.getpid(), signal.SIGKILL)

arguments = transformers.TrainingArguments(
    "out", max_steps=10, save_steps=5, use_cpu=True, report_to=[], disable_tqdm=True
)
last = get_last_checkpoint("out") if os.path.isdir("out") else None
rows = [{"x": torch.randn(4)} for _ in range(400)]
transformers.Trainer(Net(4, 1), arguments, train_dataset=rows, callbacks=[Watch()]).train(last)
"""
PROJECT = """
[project]
name = "mine"
version = "1"
scripts = { hello = "mine:main" }
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
"""
HELLO = "def main(): print(__file__)\n"
PACKAGES = (*small_python.OF_LAUNCHER, "torch", "numba", "safetensors", "cloudpickle", "rich")


@pytest.fixture
def bare(lab):
    """Return a function that runs shell lines, in which `$RUN` starts a run from `prefix`."""
    top = lab.top
    # In an overlay, such a device hides the file of its name.
    for path in (path for pattern in HIDDEN for path in Path("/usr").glob(pattern)):
        (mark := top / "hiding" / path.relative_to("/usr")).parent.mkdir(
            parents=True, exist_ok=True
        )
        if not (path.parent.is_symlink() or mark.exists()):
            os.mknod(mark, stat.S_IFCHR, 0)

    def run(prefix, lines, script):
        ours = {sys.base_prefix, sys.prefix, prefix, Path(arignote.__file__).parents[1]}
        ours |= {Path(pytest.__file__).resolve().parents[1]}
        places = [str(one) for one in ours if not Path(one).is_relative_to(lab.project)]
        hide = [f"mount -t overlay overlay -o lowerdir={top}/hiding:/usr /usr"]
        hide += [f"mount -t tmpfs tmpfs {one}" for one in sorted(places)[::-1] if one != "/usr"]
        setup = f"""
            $ON h1 '{" && ".join(hide)}' || exit
            PYTHONPATH={supplied_timings.FOLDER}; PATH="{prefix}/bin:$PATH"
            RUN="python -m arignote run --hosts localhost,b --rule auto --restarts 1"
        """
        lab(setup + lines, FACTS + script, has_compiler=True)
        text, facts = lab.log("run"), json.loads((lab.project / "facts.json").read_text())
        assert text.count("(restart ") == 1 and "Traceback" not in text, text
        assert not re.search("your script reads|is missing", text), text
        assert (facts["user"], facts["rsync"]) == ("guest", None) and facts["certificates"] > 0
        assert facts["prefix"].startswith(f"{GUEST_HOME}/.cache/arignote/pythons/")
        assert facts["hello"].startswith(f"{GUEST_HOME}/.cache/arignote/")
        assert "Python.h" not in facts["compiler"]
        return text

    yield run
    for folder in ("disk1", "env", "hiding"):
        shutil.rmtree(top / folder, ignore_errors=True)


def add_command(prefix, site):
    small_python.install(site, "mine", text=HELLO)
    (prefix / "bin/hello").write_text(f"#!{prefix}/bin/python\nimport mine; mine.main()")
    (prefix / "bin/hello").chmod(0o755)


@pytest.mark.slow
def test_a_small_environment_trains_after_a_full_disk(lab, bare):
    prefix = lab.top / "env"
    add_command(prefix, small_python.make(prefix, packages=PACKAGES))
    # The disk has room for all bytes, so it only turns out to be full during the copy.
    lines = """
        $ON h1 mount -t tmpfs -o size=20g,nr_inodes=6000 tmpfs $GUEST_HOME; note full $RUN train.py
        $ON h1 "! ls $GUEST_HOME/.cache/arignote/pythons/*/start && umount -l $GUEST_HOME" || exit
        note doctor python -m arignote doctor --hosts localhost,b
        note run $RUN train.py"""
    assert "Python environment" not in bare(prefix, lines, LOOP)
    assert re.search("\narignote: error: b: the disk is full .*\n$", lab.log("full", 2))
    assert re.search("Python environment to b, about.*no problems found", lab.log("doctor"), re.S)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Debian", "conda-forge", "uv"])
def test_each_kind_of_environment_trains_and_recovers(lab, bare, kind):
    prefix = lab.project / ".venv" if kind == "uv" else lab.top / "env"
    command = {
        "Debian": [f"/usr/bin/python{VERSION}", "-m", "venv", "--without-pip", prefix],
        "conda-forge": [
            *("micromamba", "create", "--yes", "--quiet", "--override-channels"),
            *("--channel=conda-forge", f"python={VERSION}", "--prefix", prefix),
        ],
        "uv": [sys.executable, "-m", "uv", "sync", "--offline", "--no-cache", "-p", sys.executable],
    }[kind]
    if not shutil.which(command[0]):
        pytest.skip(f"needs {command[0]}")
    if kind == "uv":
        (lab.project / "src/mine").mkdir(parents=True)
        (lab.project / "src/mine/__init__.py").write_text(HELLO)
        (lab.project / "pyproject.toml").write_text(PROJECT)
    subprocess.run(command, cwd=lab.project, check=True)
    if kind == "uv":
        small_python.fill(prefix, (*PACKAGES, "transformers", "accelerate"))
        text = bare(prefix, "note run $RUN train.py", TRAINER)
        assert text.count("begins at 5") == 2 and (lab.project / "out/checkpoint-10").exists()
    else:
        add_command(prefix, small_python.fill(prefix, PACKAGES))
        bare(prefix, "note run $RUN train.py", LOOP)
