"""`training.py CASES`: train each case on GPUs, again with a resume, and on CPUs.

CASES is JSON: settings by the name of a case. The key `machine` changes the simulated machine.
"""

import json
import shutil
import sys
from pathlib import Path

import torch

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.comm.process_groups import open_groups
from arignote.tools.doctor.self_test_worker import trainer_for, weights_of
from common import counted, difference, machine_with, report, simulation

MODELS = Path(__file__).with_name("models.py")
DEFAULTS = {
    "run.model": "Tiny",
    "launch.devices": ["cuda"],
    "launch.bind": False,
    "train.batch_size": 8,
    # The seventh step is short, and the eighth follows a validation.
    "train.steps": 8,
    "train.precision": "fp32",
    "train.deterministic": True,
    "train.timeout_seconds": 280,
    "loading.loaders": 0,
}


def watched(trainer, found):
    """Count what happens in each step but the first, which connects and allocates."""
    train = trainer._train

    def step(*arguments):
        with counted(found if trainer.recorder.steps else {}):
            return train(*arguments)

    trainer._train = step
    return trainer


def stopped(trainer):
    """Let it stop after its third step, as a signal does."""
    train = trainer._train

    def step(*arguments):
        trainer.stop.is_set |= trainer.recorder.steps == 2
        return train(*arguments)

    trainer._train = step
    return trainer


def tried(given, groups, folder):
    found, comm = {}, groups.workers
    if simulation:
        simulation.machine.nccl_threads.clear()
    trainer = watched(trainer_for(given, groups, folder / "whole"), found)
    weights = weights_of(trainer)
    task, exchange = trainer.task, trainer.rule.exchange
    found |= {"exchange": exchange.name, **exchange.report}
    found["on_gpu"] = not task.replica.parameters[0].is_cpu
    found["finite"] = bool(weights.isfinite().all())
    found["phases"] = trainer.recorder.state_dict()["seconds"]
    if hasattr(task, "settings"):
        found["fused"] = task.settings.optimizer.fused
        found["precision"] = task.settings.train.precision
        found["validation_batch_size"] = task.settings.train.validation_batch_size
        found["warnings"] = task.warnings()
        found["bytes"] = sum(vector.nbytes for vector in task.replica.parameters)
    if simulation:
        found["nccl_threads"] = len(simulation.machine.nccl_threads)
    found["contexts"] = comm.allgather_object(internals.gpus_in_use(), "a test")
    stopped(trainer_for(given, groups, folder / "parts")).run()
    comm.synchronize("a test")
    resumed = weights_of(trainer_for(given, groups, folder / "parts", resume=True))
    found["resumes"] = all(comm.allgather_object(torch.equal(resumed, weights), "a test"))
    # CPUs sum by asa what these two routes sum on GPUs.
    route = given.get("run.exchange", "auto").replace("nccl", "asa").replace("ipc", "asa")
    on_cpus = given | {"launch.devices": ["cpu"], "run.exchange": route}
    found["difference"] = difference(
        weights, weights_of(trainer_for(on_cpus, groups, folder / "cpus"))
    )
    return found


def main():
    groups, results = open_groups(120.0), {}
    comm, folder = groups.workers, Path("training")
    comm.timeout_seconds = 60
    if comm.rank == 0:
        shutil.rmtree(folder, ignore_errors=True)
    comm.synchronize("a test")
    for number, (name, case) in enumerate(json.loads(sys.argv[1]).items()):
        with machine_with(**case.pop("machine", {})):
            given = DEFAULTS | case
            if given["run.model"][0].isupper():
                given["run.model"] = f"{MODELS}:{given['run.model']}"
                given["run.data"] = "synthetic:1x4x4,10,train=101,validation=21"
            try:
                results[name] = tried(given, groups, folder / str(number))
            except UserError as error:
                sys.stderr.write(f"worker {comm.rank}, {name}: {error}\n")
                results[name] = {"error": str(error)}
    report(comm.rank, results)
    groups.whole.close()


if __name__ == "__main__":
    main()
