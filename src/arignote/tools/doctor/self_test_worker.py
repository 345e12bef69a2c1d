"""The worker script of the MPI self-test in `arignote doctor --train`.

Its arguments are a shared directory and the launch settings as JSON. Rank 0 first trains the
single-process CPU references for this test and `whole_runs.py`. The workers then train a tiny model
with each route (all-reduce algorithm), with and without a resume, and finally test `trickle`. Rank
0 prints JSON before and after each route, so the launcher can tell which one crashed or hung.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from arignote.base import failure, log
from arignote.base.control import note_exits
from arignote.base.errors import UserError
from arignote.base.orphans import die_with_parent
from arignote.comm.location import locate
from arignote.comm.process_groups import ProcessGroups, form_groups, open_groups
from arignote.comm.serial import SerialCommunicator
from arignote.config.load import nest, resolve
from arignote.config.model_source import find_model
from arignote.config.settings import Launch, Settings
from arignote.engine.engine import StopFlag
from arignote.rules.trickle.passes.check import fault_of
from arignote.rules.trickle.passes.fastest import FastestPass
from arignote.tools.doctor import pass_time, whole_runs
from arignote.tools.doctor.software import of_hosts, software
from arignote.trainer.device import with_device_defaults
from arignote.trainer.loop import Trainer
from arignote.trainer.worker import build_trainer

ROUTES = ("auto", "shm", "asa", "ring", "hier", "allreduce", "ipc", "nccl")
_STEPS, _BATCH = 6, 4
_SETTINGS = {
    "run.model": "digits-mlp",
    "train.steps": _STEPS,
    "train.batch_size": _BATCH,
    "train.precision": "fp32",
    "train.deterministic": True,
    "train.validate_every_epochs": 0,
    "train.timeout_seconds": 60,
    "schedule.scaling": "none",
    "loading.loaders": 0,
}


def trainer_for(
    given: Mapping[str, Any], groups: ProcessGroups, folder: Path, *, resume: bool = False
) -> Trainer:
    """Build a trainer for workers that are already connected. All ranks must call this.

    Args:
        given: settings keyed by dotted name, which override the model's defaults.
    """
    comm = groups.workers
    layers = find_model(given["run.model"]).defaults, {**given, "launch.workers": comm.size}
    settings = resolve([("", nest(layer, "")) for layer in layers])
    folder.mkdir(parents=True, exist_ok=True)
    where = locate(comm, settings.launch)
    return build_trainer(settings, groups, where, folder, StopFlag(), resume=resume)


def weights_of(trainer: Trainer) -> torch.Tensor:
    """Train, and return all weights as one vector in host memory."""
    trainer.run()
    return _weights_now(trainer)


def _weights_now(trainer: Trainer) -> torch.Tensor:
    tensors = trainer.task.replica.named_tensors().values()
    return torch.cat([tensor.cpu().double().flatten() for tensor in tensors])


def _train_reference(workers: int, folder: Path) -> float:
    """Train the CPU reference model for the end-to-end tests.

    Return the distance between its initial and final weights.
    """
    alone = {"train.batch_size": whole_runs.BATCH * workers, "launch.devices": ["cpu"]}
    given = whole_runs.settings_for(workers) | alone
    trainer = trainer_for(given, form_groups(SerialCommunicator(), 0), folder)
    initial = _weights_now(trainer)
    return float((weights_of(trainer) - initial).norm())


def _check(
    given: Mapping[str, Any], groups: ProcessGroups, folder: Path, alone: torch.Tensor | None
) -> dict[str, Any]:
    """Test training and resuming with one all-reduce algorithm, and return a report row.

    `alone` holds the weights of the single-process reference on rank 0, and is None elsewhere.
    """
    try:
        trainer = trainer_for(given, groups, folder / "whole")
    except UserError as error:
        return {"refused": str(error)}
    weights = weights_of(trainer)
    trainer_for({**given, "train.steps": _STEPS // 2}, groups, folder / "parts").run()
    groups.workers.synchronize("the checkpoint")
    resumed = weights_of(trainer_for(given, groups, folder / "parts", resume=True))
    first = weights.clone()
    groups.workers.broadcast_(first, "the comparison")
    own = [float((weights - first).norm() / first.norm()), torch.equal(weights, resumed)]
    apart, resumes = zip(*groups.workers.allgather_object(own, "the comparison"), strict=True)
    difference = 0.0 if alone is None else float((weights - alone).norm() / alone.norm())
    return {
        "exchange": trainer.rule.exchange.name,
        "difference": float(torch.tensor([difference, *apart]).max()),
        "resumes": all(resumes),
        "notes": trainer.rule.exchange.report,
    }


def _check_trickle(
    given: Mapping[str, Any], groups: ProcessGroups, folder: Path, device: torch.device
) -> dict[str, Any]:
    """Compare `trickle` training on the workers' devices and on CPUs, and time its update."""
    given = {**given, "run.rule": "trickle:one_in=3,delay=2", "train.steps": 2 * _STEPS}
    weights = weights_of(trainer_for(given, groups, folder / "devices"))
    on_cpus = trainer_for({**given, "launch.devices": ["cpu"]}, groups, folder / "cpus")
    initial = _weights_now(on_cpus)
    wanted = weights_of(on_cpus)
    difference = float((weights - wanted).norm() / (wanted - initial).norm())
    own = [difference, fault_of(FastestPass, torch.float32, device)]
    differences, faults = zip(*groups.workers.allgather_object(own, "the comparison"), strict=True)
    how = pass_time.describe(device) if groups.workers.rank == 0 else ""
    groups.workers.synchronize("the timing of trickle")
    if any(faults):
        return {"difference": 1.0, "how": max(faults)}
    return {"difference": float(torch.tensor(differences).max()), "how": how}


def main(folder: Path, launch: Launch) -> None:
    """Test every all-reduce algorithm and `trickle`. On failure, report the error and exit."""
    die_with_parent()
    note_exits()
    rank = 0

    def say(**facts: Any) -> None:
        if rank == 0:
            os.write(1, f"\n{json.dumps(facts)}\n".encode())

    try:
        groups = open_groups(launch.start_timeout_seconds)
        comm, rank = groups.workers, groups.workers.rank
        log.set_up(rank)
        comm.timeout_seconds = 60
        if not all(comm.allgather_object(folder.is_dir(), "the start")):
            raise UserError(
                f"{folder} {whole_runs.NOT_SHARED}. Run this command in a directory on a "
                "shared file system."
            )
        given = _SETTINGS | {f"launch.{key}": getattr(launch, key) for key in ("devices", "bind")}
        given["run.data"] = f"synthetic:1x8x8,10,train={2 * _STEPS * _BATCH * comm.size}"
        where = locate(comm, launch)
        devices = sorted({one.name or one.processor for one in where})
        hosts, device = len({one.host for one in where}), torch.device(where[rank].device)
        say(
            workers=comm.size,
            hosts=hosts,
            devices=devices,
            torch=torch.__version__,
            mpi=comm.library,
            precision=with_device_defaults(Settings(), device, comm.size).train.precision,
        )
        say(software=software(device), versions=of_hosts(comm, where[rank].host, device))
        alone = None
        if rank == 0:
            moved = _train_reference(comm.size, folder / whole_runs.REFERENCE)
            say(moved=moved, devices=[one.device for one in where])
            one = given | {"train.batch_size": _BATCH * comm.size, "launch.devices": ["cpu"]}
            alone = weights_of(trainer_for(one, form_groups(SerialCommunicator(), 0), folder / "1"))
        for route in ROUTES:
            say(route=route)
            found = _check(given | {"run.exchange": route}, groups, folder / route, alone)
            say(route=route, **found)
        say(trickle={})
        say(trickle=_check_trickle(given, groups, folder / "trickle", device))
        groups.whole.close()
    except BaseException as error:
        failure.report_and_exit(error, rank)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Launch.model_validate_json(sys.argv[2]))
