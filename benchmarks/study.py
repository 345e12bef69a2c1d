"""Launch runs of `four_tasks.py`, each once, and keep their raw results."""

from __future__ import annotations

import dataclasses
import json
import re
import shlex
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from unchanged_script import NETLAB

SCRIPT = Path(__file__).with_name("four_tasks.py")
MBIT = 10
_DELAYS = {MBIT: ["--delay=50ms"], 1000: []}
"""The slow link has a long round trip too."""
ALONE = "one machine"
BESIDE_COPY = "one machine beside a copy"
DDP = "DDP"
FP16 = "DDP, fp16"
POWERSGD = "PowerSGD"
_HOOKS = {FP16: "--fp16", POWERSGD: "--powersgd"}
_FEW_PAGE_FAULTS = (
    "GLIBC_TUNABLES=glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=17179869184"
    ":glibc.malloc.hugetlb=1"
)
"""This shortens the runs that are not timed, and changes no result."""
Result = dict[str, Any]


@dataclass(frozen=True)
class Run:
    """The settings of a run. A timed run has two emulated hosts, and any other has this host."""

    task: str
    steps: int
    batch: int
    rate: float
    method: str = DDP
    """One of the names above, or a rule."""
    workers: int = 2
    seed: int = 0
    tokens: int = 64
    parts: int = 16
    timed_steps: int = 0
    shares: str = ""
    """With shares, the second host of a timed run has half a core."""
    mbit: int = MBIT

    def but(self, **changes: Any) -> Run:
        """Return these settings with some changes."""
        return dataclasses.replace(self, **changes)


@dataclass
class Study:
    """The results in a file, with one line of JSON for each run."""

    data: Path | None
    """Without data, the results are only read."""
    path: Path

    def result(self, run: Run) -> Result:
        """Return the result of a run, which is made now unless the file has it."""
        settings = dataclasses.asdict(run)
        self.path.touch()
        for line in self.path.read_text().splitlines():
            if Run(**json.loads(line)["run"]) == run:
                return json.loads(line)
        if self.data is None:
            raise click.ClickException(f"{self.path} lacks {run}")
        click.echo(run, err=True)
        result = {"run": settings, **_result_of(self._command(run))}
        with self.path.open("a") as file:
            file.write(json.dumps(result) + "\n")
        return result

    def _command(self, run: Run) -> list[str]:
        variables = ["env", "OMP_NUM_THREADS=1"]
        if not run.timed_steps:
            variables.append(_FEW_PAGE_FAULTS)
        if run.workers == 1:
            alone = [*variables, sys.executable, *self._script(run)]
            if run.method == BESIDE_COPY:
                return _together(alone, alone)
            return alone
        if run.method not in (DDP, *_HOOKS):
            variables.append(f"ARIGNOTE_RULE={run.method}")
        if run.shares:
            variables.append(f"ARIGNOTE_SHARES={run.shares}")
        torchrun = [*variables, sys.executable, "-m", "torch.distributed.run"]
        if run.timed_steps:
            return _on_two_hosts(torchrun, self._script(run), run)
        with socket.create_server(("127.0.0.1", 0)) as unused:
            address = "--master-addr=127.0.0.1", f"--master-port={unused.getsockname()[1]}"
        torchrun += [f"--nproc-per-node={run.workers}", *address]
        return ["env", "GLOO_SOCKET_IFNAME=lo", *torchrun, *self._script(run)]

    def _script(self, run: Run) -> list[str]:
        words = [*map(str, (SCRIPT, run.task, self.data, run.steps, run.rate, run.seed))]
        for name in ("batch", "tokens", "parts", "timed_steps"):
            words.append(f"--{name.replace('_', '-')}={getattr(run, name)}")
        if run.method in _HOOKS:
            words.append(_HOOKS[run.method])
        if run.task in ("distilgpt2", "lora"):
            from huggingface_hub import snapshot_download

            files = ["*.json", "*.txt", "*.safetensors"]
            folder = snapshot_download("distilbert/distilgpt2", allow_patterns=files)
            words.append(f"--model={folder}")
        return words


def _together(first: list[str], second: list[str]) -> list[str]:
    """Return a command that runs two at once, and has the output of the first."""
    return ["sh", "-ec", f"{shlex.join(second)} >/dev/null & {shlex.join(first)}; wait $!"]


def _on_two_hosts(torchrun: list[str], script: list[str], run: Run) -> list[str]:
    torchrun = ["env", "GLOO_SOCKET_IFNAME=eth0", *torchrun, "--nnodes=2", "--master-addr=h0"]
    first = [*torchrun, "--node-rank=0", *script]
    second = [*torchrun, "--node-rank=1", *script]
    if run.shares:
        # A busy loop takes the other half of the second host's core.
        halved = f"while :; do :; done & trap 'kill $!' EXIT; {shlex.join(second)}"
        first = ["taskset", "-c", "0", *first]
        second = ["taskset", "-c", "1", "sh", "-c", halved]
    netlab = [sys.executable, str(NETLAB), "2", f"{run.mbit}mbit", *_DELAYS[run.mbit], "--"]
    return [*netlab, *_together(first, ["ssh", "h1", shlex.join(second)])]


def _result_of(command: list[str]) -> Result:
    begun = time.time()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(f"{shlex.join(command)} failed:\n{done.stderr}")
    lines = (line for line in done.stdout.splitlines() if line.startswith('{"weights"'))
    result: Result = json.loads(next(lines))
    if "times" in result:
        result["times"] = [round(moment - begun, 3) for moment in result["times"]]
        result["choices"] = re.findall(r"trickle:one_in=\S+", done.stdout + done.stderr)
    return result
