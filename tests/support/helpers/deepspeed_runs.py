"""Run the DeepSpeed test cases in worker_checks/zero on workers with fake host names."""

import re
import subprocess
import sys
from pathlib import Path

import pretended_hosts
import pytest
import torch
from torch_launch import environment_of

PROGRAMS = Path(__file__).parents[1] / "worker_checks/zero"
NEWEST, OLD = Path(sys.prefix, "deepspeed"), Path(sys.prefix, "old-deepspeed")
has_newest = pytest.mark.skipif(not NEWEST.exists(), reason="`make setup` installs DeepSpeed")
NEEDS_DEEPSPEED = [has_newest, pytest.mark.timeout(2000)]
has_old = pytest.mark.skipif(not OLD.exists(), reason="`make setup` installs the oldest DeepSpeed")
VERSIONS = ["newest", pytest.param("oldest", marks=has_old)]


def path_for(cli, version="newest"):
    """Return the PYTHONPATH for a DeepSpeed version.

    The directory of the newest version is always included, because it holds the dependencies.
    """
    folders = [NEWEST] if version == "newest" else [OLD, NEWEST]
    return ":".join(map(str, [environment_of(cli)["PYTHONPATH"], *folders]))


def run(cli, hosts, rule, cases, *, program="loops.py", version="newest", code=0, imports=""):
    """Run the cases and return their results (None for a nonzero `code`) and the stderr output."""
    variables = {"DS_ACCELERATOR": "cpu", "TORCHDYNAMO_DISABLE": "1", "HF_HUB_OFFLINE": "1"}
    variables |= {"TESTS_IMPORTS": f"deepspeed {imports}", "TRITON_CACHE_DIR": str(cli.folder)}
    if program == "pretrained.py":
        variables["TESTS_IMPORTS"] += " peft transformers.models.llama.modeling_llama"
    if rule:
        variables["ARIGNOTE_RULE"] = rule
    variables["PYTHONPATH"] = path_for(cli, version)
    (result := cli.folder / "found.pt").unlink(missing_ok=True)
    command = sys.executable, pretended_hosts.__file__, hosts, PROGRAMS / program, "found", *cases
    options = {"cwd": cli.folder, "env": environment_of(cli, **variables), "timeout": 900}
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == code, done.stdout + done.stderr
    said = done.stderr
    return (None if code else torch.load(result)), said


def largest(ours, plain):
    return float((ours - plain).abs().max())


def stages(case, numbers="0123"):
    name, _, options = case.partition(",")
    return [",".join(filter(None, [name, f"stage={number}", options])) for number in numbers]


def one_error(said):
    assert "Traceback" not in said, said
    return re.findall("arignote: error: (.*)", said)[0]
