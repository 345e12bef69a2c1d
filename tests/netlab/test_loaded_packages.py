"""The main command loads only the folders that ARCHITECTURE.md asks its reader to know."""

import json
import shlex
import sys

import pytest

NOTE = """
import atexit, json, os, sys
@atexit.register
def note():
    with open(f"modules-{os.environ.get('RANK', 'launcher')}.json", "w") as file:
        json.dump(list(sys.modules), file)
"""
LAUNCHER = f"{NOTE}from arignote.cli import main; main()"
WORKER = f"""{NOTE}
import torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(8):
    model(torch.randn(4, 64)).sum().backward()
    optimizer.step()
dist.destroy_process_group()
"""
OF_BOTH = {"base", "comm", "config", "engine", "formats", "recorder", "ssh", "drop_in"}
OF_LAUNCHER = OF_BOTH | {"cli", "launch_common"}
OF_WORKER = OF_BOTH | {"replica", "rules", "session", "torch_backend", "worker_entry"}
FOR_NEITHER = {"mpi4py", "matplotlib", "PIL", "plotext", "cloudpickle", "arignote.engine.engine"}


def loaded(lab, process):
    """Return the folders of Arignote that the process has imported, and all of its modules."""
    modules = set(json.loads((lab.project / f"modules-{process}.json").read_text()))
    return {name.split(".")[1] for name in modules if name.startswith("arignote.")}, modules


@pytest.mark.cold
def test_the_launcher_and_the_workers_under_qsgd(lab):
    arignote = shlex.join([sys.executable, "-c", LAUNCHER])
    lab(f"note run {arignote} run --hosts localhost,b --rule qsgd:bits=4 train.py", WORKER)
    assert "quantizing gradients to 4 bits" in lab.log("run")
    folders, modules = loaded(lab, "launcher")
    assert folders == OF_LAUNCHER
    assert modules & {*FOR_NEITHER, "torch", "numpy", "numba"} == set()
    for rank in range(2):
        folders, modules = loaded(lab, rank)
        assert folders == OF_WORKER
        assert modules & FOR_NEITHER == set()
