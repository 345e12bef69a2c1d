"""The entry point of each worker process of `arignote train`.

`python -m arignote.trainer.worker RUN_FOLDER [--resume] [--recover]` reads the launcher's settings,
joins the other workers, and trains.
"""

from __future__ import annotations

import gc
import json
import os
import platform
import signal
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from arignote.base import accelerator, failure, log
from arignote.base.control import STARTED, mark, note_exits
from arignote.base.env_vars import own_rank
from arignote.base.errors import UserError
from arignote.base.files import user_path
from arignote.base.orphans import die_with_parent
from arignote.base.outage import timeout_for_outage
from arignote.base.seeds import seed_build
from arignote.comm.base import Communicator, LinkRate
from arignote.comm.location import Location, computed_with, count_host_cores, locate
from arignote.comm.process_groups import ProcessGroups, open_groups
from arignote.config.load import (
    CONFIG_FILE,
    NEXT_CONFIG_FILE,
    SETTINGS_VARIABLE,
    parse_toml,
    read_toml,
    resolve,
)
from arignote.config.logical import exchange_for
from arignote.config.model_source import find_model
from arignote.config.settings import Settings
from arignote.data.loading.pool import ServerProcess, loader_count
from arignote.engine import faults
from arignote.engine.batch_norm import sum_with
from arignote.engine.checkpoints import BEST, FOLDER, CheckpointStore
from arignote.engine.engine import Engine, StopFlag, open_rule
from arignote.engine.events import EventLog
from arignote.engine.logical import LogicalWorkers
from arignote.engine.memory import MemoryStore
from arignote.engine.slow_workers import SpeedWatch
from arignote.exchange.exchange import Exchange
from arignote.formats.settings import SECTION, version_of
from arignote.models.base import Model
from arignote.recorder.events import EVENTS_FILE
from arignote.rules.driver import Driver
from arignote.rules.parameter_server import serve
from arignote.session import children
from arignote.trainer.device import explain_nondeterminism, explain_out_of_memory
from arignote.trainer.loop import Trainer
from arignote.trainer.other_hosts import own_run_folder, reading_own_files
from arignote.trainer.pretrained import load_pretrained
from arignote.trainer.same_code import compare_code
from arignote.trainer.saving import Saver
from arignote.trainer.scheduler import open_scheduler
from arignote.trainer.task import ContractTask, Task, check_contract, model_config
from arignote.trainer.torch_task import TorchTask


def main(arguments: list[str]) -> None:
    """Train as one worker of a run. If anything fails, report it and exit."""
    # Freeze the imported modules, since collecting them at exit takes half a second. Later objects
    # are still finalized, so that files opened by the user's code are flushed.
    gc.freeze()
    die_with_parent()
    mark(f"{STARTED}{own_rank()}")
    note_exits()
    if faults.VARIABLE in os.environ:
        faults.install()
    rank = 0
    where: Sequence[Location] = ()
    try:
        stop = StopFlag()
        stop.install()
        # The launcher handles Ctrl-C, and signals the workers.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        run_folder, flags = Path(arguments[0]), arguments[1:]
        settings = read_settings(run_folder)
        # Start the loader server first, because forking is unsafe once MPI or CUDA is in use.
        server = ServerProcess() if loader_count(settings) > 0 else None
        groups = open_groups(settings.launch.start_timeout_seconds)
        rank = groups.whole.rank
        log.set_up(rank, verbose=settings.recorder.verbose)
        if rank == 0:
            _launchers_file(run_folder)
        else:
            run_folder = own_run_folder(run_folder)
        if groups.is_server:
            if server is not None:
                server.close()
            count_host_cores(groups.whole)
            serve(groups)
        else:
            for comm in (groups.whole, groups.workers):
                hosts = groups.whole.host_count
                comm.timeout_seconds = timeout_for_outage(settings.train.timeout_seconds, hosts)
            workers, helpers = groups.workers, [] if server is None else [server.pid]
            children.of_trainer = children.Identity(workers.rank, workers.size, workers.local_rank)
            if workers.size > 1:
                children.announce(children.of_trainer)
            cores = count_host_cores(groups.whole)
            where = locate(workers, settings.launch, children=helpers)
            trainer = build_trainer(
                settings,
                groups,
                where,
                run_folder,
                stop,
                server,
                resume="--resume" in flags,
                recover="--recover" in flags,
                cores=cores,
            )
            trainer.run()
        groups.whole.close()
    except BaseException as error:
        failure.report_and_exit(
            explain_out_of_memory(explain_nondeterminism(error), where, rank), rank
        )


def read_settings(run_folder: Path) -> Settings:
    """Read the run's settings from the launcher's environment variable or the run directory.

    Raises:
        UserError: the settings are not available on this host.
    """
    # Remove the environment variable, so that the model's subprocesses do not inherit it.
    sent = os.environ.pop(SETTINGS_VARIABLE, "")
    # The launcher has just written the settings, so they are already in the current format.
    layer = parse_toml(json.loads(sent)) if sent else read_toml(_launchers_file(run_folder))
    version_of(layer, run_folder / NEXT_CONFIG_FILE)
    layer.pop(SECTION, None)
    return resolve([("", layer)])


def _launchers_file(run_folder: Path) -> Path:
    """Return the path of the settings file that the launcher wrote to the run directory.

    Raises:
        UserError: this host cannot see the file. Worker 0 must share the run directory with the
            launcher, which reads the event log from it.
    """
    config = run_folder / NEXT_CONFIG_FILE
    if not config.is_file():
        raise UserError(
            f"host {platform.node()} cannot access the run directory {run_folder} that the "
            "launcher created. Run the command on the first host in the list, or set --out to a "
            "directory on a shared file system."
        )
    return config


def build_trainer(
    settings: Settings,
    groups: ProcessGroups,
    where: Sequence[Location],
    run_folder: Path,
    stop: StopFlag,
    server: ServerProcess | None = None,
    *,
    resume: bool,
    recover: bool = False,
    cores: Sequence[int] = (),
) -> Trainer:
    """Build a worker's `Trainer`, with its model, data, synchronization rule and checkpointing.

    Args:
        resume: resume from the latest checkpoint.
        recover: resume from the latest in-memory snapshot, if there is one.
        where: the location of each worker, by rank.
        server: starts the loader processes; None if there are none.
        cores: the result of `count_host_cores`, for the event log.
    """
    comm = groups.workers
    device = torch.device(where[comm.rank].device)
    on_cpus = all(one.device == "cpu" for one in where)
    if settings.train.deterministic or (settings.train.logical_workers and not on_cpus):
        accelerator.make_deterministic()
    if settings.launch.link_mbit:
        comm.link_rate = LinkRate(settings.launch.link_mbit, "set")
    run, logical = settings.run, None
    how = exchange_for(settings, comm.host_count, on_cpus=on_cpus)
    stops = settings.train.on_nan == "stop"
    rule = open_rule(run.rule, how, groups, device, stop_on_nan=stops, seed=run.seed)
    if settings.train.logical_workers:
        logical = LogicalWorkers(settings.train.logical_workers, rule, run.seed)
    with reading_own_files(comm, "the import of the model"):
        source = find_model(run.model)
        model_class = source.load()
    rule.warnings += compare_code(source, comm)
    task = _build_task(model_class, settings, comm, rule.exchange, device, server, logical)
    _refuse_muon_on_mixed_devices(settings, where)
    # Copying these files to every host lets the run be resumed from any of them.
    records = {name: run_folder / name for name in (CONFIG_FILE, EVENTS_FILE, f"{FOLDER}/{BEST}")}
    keep_last = settings.checkpoint.keep_last
    store = CheckpointStore(
        run_folder, comm, keep_last=keep_last, records=records, has_originals=True
    )
    memory = MemoryStore(store, replaceable=settings.launch.restarts != 0, recover=recover)
    resume = resume or memory.saved
    pretrained = {} if resume or memory.found else _load_pretrained(settings, task, comm)
    if isinstance(task, TorchTask):
        sum_with(task.replica.module, rule)
        Driver(rule).weigh_by(task.sampler.counts)
    parameters = sum(shape.numel() for shapes in task.replica.shapes for shape in shapes)
    event_log = EventLog(
        run_folder,
        rule,
        every_seconds=settings.recorder.every_seconds,
        model=run.model,
        data=run.data,
        rule=str(run.rule),
        parameters=parameters,
    )
    event_log.open(peers=[asdict(peer) for peer in groups.whole.peers])
    event_log.event("placement", workers=[asdict(location) for location in where], cores=cores)
    if pretrained:
        event_log.event("weights", **pretrained)
    kinds = sorted({f"{one.name or one.processor} with torch {one.torch_version}" for one in where})
    if logical is not None and len(kinds) > 1:
        rule.warnings.append(
            f"the workers run on different hardware or torch versions ({' and '.join(kinds)}), so "
            "the results may not be bitwise identical to a run on identical machines"
        )
    engine = Engine(rule, event_log, stop, logical=logical)
    if isinstance(task, TorchTask) and logical is None and not settings.train.balance:
        engine.speed_watch = SpeedWatch(comm, rule.recorder, parameters, "--shares {}".format)
    saver = Saver(store, settings, task, engine, computed_with(where), memory, resuming=resume)
    prefetches = isinstance(task, TorchTask) and task.feed.costs()["loaders"] > 0
    scheduler = open_scheduler(rule, comm, rule.recorder, prefetches=prefetches)
    return Trainer(settings, task, engine, saver, scheduler)


def _refuse_muon_on_mixed_devices(settings: Settings, where: Sequence[Location]) -> None:
    """Raise a UserError if Muon is used with the `bsp` rule on different kinds of device.

    Muon multiplies in bfloat16, so its updates differ noticeably between devices.
    """
    kinds = {one.name or f"{one.processor} with {one.threads} threads" for one in where}
    if settings.optimizer.name == "muon" and settings.run.rule.name == "bsp" and len(kinds) > 1:
        raise UserError(
            f"the muon optimizer rounds differently on {' and '.join(sorted(kinds))}, so the "
            "workers' weights would drift apart under bsp. Use identical devices and set "
            "launch.threads to a fixed number, switch to adamw, or use the diloco rule."
        )


def _build_task(
    model_class: Any,
    settings: Settings,
    comm: Communicator,
    exchange: Exchange,
    device: torch.device,
    server: ServerProcess | None,
    logical: LogicalWorkers | None,
) -> Task:
    if isinstance(model_class, type) and issubclass(model_class, Model):
        return TorchTask(model_class(), settings, comm, exchange.route, device, server, logical)
    if settings.train.shares:
        raise UserError(
            f"--shares requires an arignote.Model, but {settings.run.model} loads its own batches. "
            "Run without --shares."
        )
    if logical is not None:
        raise UserError(
            f"--logical-workers requires an arignote.Model, but {settings.run.model} loads its own "
            "data and updates its own weights. Run without --logical-workers."
        )
    if server is not None:
        server.close()
        if settings.loading.loaders:
            raise UserError(
                f"--loaders is supported only for PyTorch models, but {settings.run.model} loads "
                "its own data"
            )
    seed_build(settings.run.seed)
    model = model_class(model_config(settings, comm, str(device)))
    check_contract(model, settings.run.model)
    return ContractTask(model, settings, comm, exchange.route)


def _load_pretrained(settings: Settings, task: Task, comm: Communicator) -> dict[str, Any]:
    """Load the pretrained weights (`train.weights`) on worker 0, and return a summary."""
    if not settings.train.weights:
        return {}
    if not isinstance(task, TorchTask):
        raise UserError(
            f"train.weights is supported only for PyTorch models, but {settings.run.model} loads "
            "its own weights"
        )
    if comm.rank:
        return {}
    match = load_pretrained(Path(user_path(settings.train.weights)), task.replica)
    return {"file": settings.train.weights, **match}


if __name__ == "__main__":
    main(sys.argv[1:])
