"""Run one job of the GPU benchmark on hosts that `scripts/netlab` emulates."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from one_gpu import plan
from one_gpu.plan import Job, Result

_PROJECT = Path(__file__).with_name("project")
_PEER_VARIABLES = [
    "TORCH_DEVICE_BACKEND_AUTOLOAD=0",  # This keeps Arignote out of the workers.
    "GLOO_SOCKET_IFNAME=eth0",
    "NCCL_SOCKET_IFNAME=eth0",
]
_MOST_SECONDS = 1800
"""This includes the wait for the GPU. A job that has the GPU is limited by `Bench.seconds`."""


class JobError(Exception):
    """A job has ended without a result."""


@dataclass(frozen=True)
class Bench:
    """The settings that all jobs of a measurement share.

    Args:
        home: the jobs' home directory, with their caches, the GPU's lock file and the tokens.
        logs: the directory for each job's output.
        seconds: how long a job may use the GPU.
        is_tiny: whether the models are tiny, which only serves to test the benchmark.
        profiles: whether worker 0 prints a profile after its timed steps.
    """

    home: Path
    logs: Path
    seconds: int
    is_tiny: bool
    profiles: bool

    def run(self, job: Job) -> Result:
        """Run a job, and return worker 0's measurements with Arignote's messages."""
        log = self.logs / f"{job.name.replace('/', '_').replace(':', '-')}.log"
        with TemporaryDirectory(dir=self.home) as name:
            folder = Path(shutil.copytree(_PROJECT, Path(name, "project")))
            settings = asdict(job) | asdict(self) | {"shares_gpu": job.is_network_bound}
            settings["batch"] = plan.BATCHES.get(job.task)
            (folder / "job.json").write_text(json.dumps(settings, default=str))
            code = self._execute(self._command(job, folder), folder, log)
            output = log.read_text(errors="replace")
            found = re.search(r"^RESULT (.*)$", output, re.MULTILINE)
            if code or not found:
                raise JobError(f"{job.name} ended with exit code {code}. Its output is in {log}.")
            result = json.loads(found[1]) | _last_epoch(folder / "run/events.jsonl")
        messages = re.findall(r"^arignote: (.*)$", output, re.MULTILINE)
        rules = [one for one in messages if re.search("qsgd|trickle|Triton", one)]
        return {"job": job.name, **result, "messages": rules}

    def _execute(self, command: list[str], folder: Path, log: Path) -> int:
        variables = os.environ | {"HOME": str(self.home), "PYTHONUNBUFFERED": "1"}
        with log.open("w") as output:
            # The signal also ends the job if this process is killed.
            return subprocess.call(
                ["setpriv", "--pdeathsig", "TERM", "timeout", str(_MOST_SECONDS), *command],
                cwd=folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def _command(self, job: Job, folder: Path) -> list[str]:
        arignote = [sys.executable, "-m", "arignote"]
        if job.part == "paper":
            if job.method == plan.PLAIN:
                return [sys.executable, "convnets.py"]
            return [*arignote, "train", f"convnets.py:{job.task.title()}", *self._options(job)]
        script = "trainer.py" if job.task.startswith("qwen") else "ddp.py"
        if job.method == plan.ONE:
            return [sys.executable, script]
        lab = [sys.executable, str(plan.ROOT / "scripts/netlab"), "2", job.rate, "--"]
        if not job.is_peer:
            return [*lab, *arignote, "run", "--hosts", "h0:1,h1:1", "--rule", job.method, script]
        torchrun = ["env", *_PEER_VARIABLES, sys.executable, "-m", "torch.distributed.run"]
        torchrun += ["--nnodes=2", "--master-addr=h0"]
        first, second = (shlex.join([*torchrun, f"--node-rank={n}", script]) for n in (0, 1))
        remote = shlex.quote(f"cd {shlex.quote(str(folder))} && {second}")
        return [*lab, "sh", "-ec", f"(ssh h1 {remote} || kill $$) & {first}; wait $!"]

    def _options(self, job: Job) -> list[str]:
        """Return the options of `arignote train` for one epoch of warm-up and one timed epoch."""
        workers = 1 if job.method == plan.ONE else 2
        batch, side = (2, 64) if self.is_tiny else (plan.BATCHES[job.task], 224)
        data = f"synthetic:3x{side}x{side},1000,train={workers * batch * job.steps},validation=1"
        options = ["-n", workers, "--data", data, "--batch-size", batch, "--epochs", 2]
        # The model's default learning rate diverges on random images.
        options += ["--lr", 1e-4, "--loaders", 1 if self.is_tiny else 4, "--out", "run"]
        for setting in "train.validate_every_epochs=0", "checkpoint.every_epochs=0":
            options += ["--set", setting]
        options += ["--set", "loading.normalize=device"]
        if job.method in plan.EXCHANGES:
            options += ["--rule", "bsp", "--exchange", job.method]
        elif job.method != plan.ONE:
            options += ["--rule", job.method]
        return list(map(str, options))


def _last_epoch(events: Path) -> Result:
    """Return the speed of the last epoch of `arignote train`, if that command ran the job."""
    if not events.exists():
        return {}
    lines = map(json.loads, events.read_text().splitlines())
    *_, before, last = (line for line in lines if line["event"] == "epoch")
    steps = last["step"] - before["step"]
    phases = {name: round(1e3 * seconds / steps, 3) for name, seconds in last["seconds"].items()}
    return {"images_per_second": round(last["images_per_second"], 1), "phases_ms": phases}
