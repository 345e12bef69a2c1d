"""Two unlike hosts with a real ssh, whose GPUs are those of the stand-in for CUDA."""

import json
import shlex
import shutil
import sys
from pathlib import Path

import pytest
import supplied_timings
from emulated_hosts import Netlab
from ssh_lab import Lab

PYTHON = shlex.quote(sys.executable)


class Hosts:
    """Runs commands in a working folder that has the files of `programs`."""

    def __init__(self, folder):
        self._lab = Lab(Netlab(folder))
        # Users have none of the shortcuts by which the other tests import torch.
        self._lab.netlab.environment["PYTHONPATH"] = supplied_timings.FOLDER
        # With shorter steps, trickle would send less on a slow link, and the losses would differ.
        self._lab.netlab.environment[supplied_timings.STEP_VARIABLE] = "1"
        self.project = self._lab.project
        for program in Path(__file__).with_name("programs").glob("*.py"):
            shutil.copy(program, self.project)

    def python(self, words, *, gpus=1, way="over TLS", rate="1gbit", variables="", code=0):
        """Return the output of a Python on the first host, which must end with `code`."""
        export = f"export PYTORCH_STAND_IN_GPUS={gpus} PYTORCH_STAND_IN_INTERFACE=eth0 {variables}"
        # The agent on b counts the GPUs before it gets any variable from the launcher.
        lines = [export, f"echo {shlex.quote(export)} >> $TOP/disk1/.bashrc"]
        if way == "directly":
            lines.append("export ARIGNOTE_CONNECT=direct")
        if "tunnel" not in way:
            lines.append("for n in 0 1; do $ON h$n nft flush ruleset; done")
        self._lab("\n".join([*lines, f"note run {PYTHON} {words}"]), "", rate=rate)
        return self._lab.log("run", code)

    def run(self, words, *, names="localhost,b", way="over TLS", **machines):
        """Return the output of `arignote run` on both hosts."""
        output = self.python(f"-m arignote run --hosts {names} {words}", way=way, **machines)
        assert f"The workers connect {way}" in output, output
        return output

    def train(self, options, cases, *, program="cases.py", gpus=1, **machines):
        """Return the output, and for each case of the program the results by worker."""
        (self.project / "ours.json").write_text(json.dumps(cases))
        output = self.run(f"{options} {program} ours", gpus=gpus, **machines)
        for sign in (
            "Traceback",
            "result is wrong",
            "out of sync",
            "diverging",
            "ignores the call",
            "fail or hang",
        ):
            assert sign not in output, output
        return output, self._results("ours", 2 * gpus)

    def train_without_us(self, cases, program="cases.py"):
        """Return the results of two workers that torchrun starts on the first host."""
        (self.project / "plain.json").write_text(json.dumps(cases))
        output = self.python(f"-m torch.distributed.run --nproc-per-node 2 {program} plain", gpus=2)
        assert "arignote:" not in output, output
        return self._results("plain", 2)

    def _results(self, name, workers):
        files = [self.project / f"{name}-{rank}.jsonl" for rank in range(workers)]
        by_worker = [map(json.loads, file.read_text().splitlines()) for file in files]
        return list(zip(*by_worker, strict=True))


@pytest.fixture
def hosts(tmp_path):
    return Hosts(tmp_path)
