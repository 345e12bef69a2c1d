"""Checkpointing for custom training loops: `arignote.save`, `snapshot` and `load`.

    state = arignote.load("run", model=model, optimizer=optimizer, loader=loader)
    for epoch in range(state.get("epoch", 0), epochs):
        for batch in loader:
            ...
            if replica.stopping:
                arignote.save("run", model=model, ..., loader=loader, epoch=epoch)
                sys.exit()

Worker 0 writes the state that is equal on all workers. Each worker also writes its own state:
random generators, and the optimizer if the rule lets it differ between workers. A checkpoint (see
`engine.checkpoints`) consists of safetensors and JSON files with their SHA-256, and is written
completely or not at all. `weights.safetensors` contains the final model.
"""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path
from typing import Any

from torch import nn

from arignote.base import control, env_vars
from arignote.base.errors import CheckpointError, UserError
from arignote.base.mpi_advice import how_to_use_mpi
from arignote.base.seeds import random_state
from arignote.engine import faults
from arignote.engine.checkpoints import CheckpointStore
from arignote.engine.memory import State
from arignote.engine.state import MEMORY, newest_state
from arignote.engine.state_files import pack, state_checksum
from arignote.recorder.events import EVENTS_FILE, OUT_VARIABLE
from arignote.script.process import allgather_object
from arignote.script.snapshots import copies_of, warn_once
from arignote.session.process import at_line, process
from arignote.session.session import Session

_RULE = "rule "
"""The key of a rule's state is this prefix, followed by the number of the module."""
_SAMPLES = " samples"
"""The key of a worker's sampled weights (`session/replaced.py`) ends with this."""
_KEEP = 2
"""How many checkpoints are kept, in case the last one is damaged."""
_RESTARTS = "TORCHELASTIC_RESTART_COUNT"
"""The environment variable in which torchrun counts its restarts."""


def _has_state(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _prefixes(things: dict[str, Any]) -> dict[str, str]:
    """Return each module's key prefix in the weights file, which is empty for a single module."""
    modules = [name for name, thing in things.items() if isinstance(thing, nn.Module)]
    if len(modules) == 1:
        return {modules[0]: ""}
    return {name: f"{name}." for name in modules}


def _sessions(things: dict[str, Any]) -> dict[str, Session]:
    """Return the training sessions of the attached modules that are being saved or loaded.

    Raises:
        UserError: a part of an attached module is missing.
    """
    given = {id(p) for name in _prefixes(things) for p in things[name].parameters()}
    found: dict[str, Session] = {}
    for session in process().sessions:
        own = {id(parameter) for parameter in session.module.parameters()}
        if own.isdisjoint(given):
            continue
        if not own <= given:
            raise UserError(
                f"part of the attached {type(session.module).__name__} is missing. Pass all of its "
                "modules to arignote.save and arignote.load."
            )
        found[f"{_RULE}{len(found)}"] = session
    return found


def _open_store(folder: str | Path, caller: str) -> CheckpointStore:
    workers = process().groups.workers
    workers.synchronize(at_line(caller))
    run_folder = faults.folder_under_chaos(Path(folder))
    # Once training has begun, worker 0 has the event logs open, so they must not be replaced.
    has_trained = any(session.steps for session in process().sessions)
    return CheckpointStore(
        run_folder, workers, keep_last=_KEEP, records=_records(), has_originals=has_trained
    )


def _records() -> dict[str, Path]:
    """Return the event log files under `--out`, which are stored along with checkpoints."""
    out = os.environ.get(OUT_VARIABLE)
    if not out:
        return {}
    names = [EVENTS_FILE]
    # Each additional attached module logs its events in a separate directory.
    for number in range(2, process().attached + 1):
        names.append(f"module-{number}/{EVENTS_FILE}")
    return {name: Path(out, name) for name in names}


def _number(name: str) -> int:
    return int(name.removeprefix("step-"))


def save(folder: str | Path, **things: Any) -> None:
    """Save a checkpoint of a training loop between two steps. All ranks must call this.

    Args:
        folder: the checkpoint directory. If it is not shared, each host gets a full copy.
        things: objects with a `state_dict` (module, optimizer, scheduler, scaler, sharded loader)
            and plain values (numbers, strings, tensors, and lists and dicts of these), by name.

    Raises:
        UserError: a value cannot be saved, or a module is missing.
        CheckpointError: the checkpoint could not be written; older ones are untouched.
    """
    store = _open_store(folder, "arignote.save")
    if store.comm.rank == 0:
        store.folder.parent.mkdir(parents=True, exist_ok=True)
    state = _state(things, "arignote.save")
    for attachment in process().attachments:
        if attachment.events is not None:
            # A run that resumes from this checkpoint reads its progress from this event.
            attachment.events.step(now=True)
    problem = store.save(_next_number(store), *state)
    if problem:
        raise CheckpointError(
            f"could not save a checkpoint in {folder} ({problem}). Earlier checkpoints are intact."
        )


def snapshot(folder: str | Path, **things: Any) -> None:
    """Take an in-memory snapshot of the training state, using at most about 1% of the run time.

    All ranks must call this after every step, with the same arguments as `save`. If a worker dies
    under `arignote run --restarts N`, the script restarts and `load` finds the latest snapshot.
    Without `--restarts`, or if the workers were not started with MPI, this does nothing. It never
    writes a file.

    Raises:
        UserError: a value cannot be saved, a module is missing, or calls alternate between two
            directories.
    """
    copies = copies_of(process())
    if copies is None and env_vars.RESTARTABLE_VARIABLE in os.environ:
        workers = process().groups.workers
        warn_once(
            "arignote.snapshot has no effect, because the workers were not started with MPI. After "
            "a restart, training continues from the last arignote.save. "
            + how_to_use_mpi(workers.size, workers.host_count)
        )
    if copies is None or not copies.is_due(str(folder)):
        return
    begun = time.perf_counter()
    store = _open_store(folder, "arignote.snapshot")
    if copies.is_complete(things):
        state = _state(things, "arignote.snapshot")
        # This lets `load` match the snapshot to its directory and tell which checkpoints are newer.
        state.common["checkpoint"] = [str(store.folder.parent.resolve()), _next_number(store)]
        copies.write(store, state, begun)


def _next_number(store: CheckpointStore) -> int:
    return 1 + max(map(_number, store.all_names()), default=0)


def _state(things: dict[str, Any], caller: str) -> State:
    """Collect the objects' state, split into weights, shared state and per-worker state."""
    sessions = _sessions(things)
    states = {name: t.state_dict() if _has_state(t) else t for name, t in things.items()}
    for name, session in sessions.items():
        state = session.rule_state()
        states[name] = state
        # The sampled weights differ between the workers. Store them separately, so that the rest of
        # the rule's state can be identical on all workers and be saved only once.
        samples = {key: state.pop(key) for key in ("samples", "last_sample") if key in state}
        if samples:
            states[name + _SAMPLES] = samples
    digests = {}
    for name, state in states.items():
        try:
            digests[name] = state_checksum(*pack(state))
        except TypeError as error:
            raise UserError(f"{caller}: {name}: {error}") from None
    all_digests = allgather_object(digests)
    if any(theirs.keys() != digests.keys() for theirs in all_digests):
        raise UserError(f"{caller}: all workers must pass the same keyword arguments")
    equal = {name for name in states if len({theirs[name] for theirs in all_digests}) == 1}
    with ExitStack() as consensus:
        for session in sessions.values():
            consensus.enter_context(session.consensus())
        # Clone the weights, because leaving the context restores this worker's local values.
        weights = {
            prefix + key: value.cpu().clone()
            for name, prefix in _prefixes(things).items()
            for key, value in things[name].state_dict().items()
        }
    common = {name: states[name] for name in states if name in equal}
    own = {name: states[name] for name in states if name not in equal}
    recorders = {name: session.recorder.state_dict() for name, session in sessions.items()}
    return State(
        weights,
        {"workers": len(all_digests), "things": common},
        {"random": random_state(), "things": own, "recorders": recorders},
    )


def load(folder: str | Path, **things: Any) -> dict[str, Any]:
    """Restore the latest checkpoint or in-memory snapshot. All ranks must call this.

    Args:
        things: the objects with a `state_dict`, by the same names as in `save`.

    Returns:
        The plain values by name; an empty dict if nothing has been saved yet.

    Raises:
        UserError: a name is not in the checkpoint.
        CheckpointError: all checkpoints are damaged, or the hosts' checkpoints are from different
            runs.
    """
    control.mark(control.LOADED)
    store = _open_store(folder, "arignote.load")
    sessions = _sessions(things)
    copies = copies_of(process())
    copy = None
    if copies is not None:
        copy = copies.found_for(store)
    copied_after = -1
    if copy is not None:
        # The snapshot stores the number that the next checkpoint would have had.
        copied_after = copy.common["checkpoint"][1] - 1
    saved = newest_state(store, copy, copied_after, warn_once)
    if saved is None:
        if copies is not None:
            copies.begins_anew(str(folder))
        is_torchrun_restart = os.environ.get(_RESTARTS, "0") != "0"
        if env_vars.RESTARTED_VARIABLE in os.environ or is_torchrun_restart:
            warn_once(f"no host has a saved state in {folder}, so training starts from step 0")
        return {}
    states = {**saved.common["things"], **saved.own_part["things"]}
    if saved.name == MEMORY:
        # An optimizer keeps the loaded tensors without copying, and the script may load again.
        states = deepcopy(states)
    if not saved.same_workers:
        # The saved workers do not match the new ones, so all start from the averaged model.
        weights = saved.read_weights()
        for key, prefix in _prefixes(things).items():
            states[key] = {
                parameter.removeprefix(prefix): value
                for parameter, value in weights.items()
                if parameter.startswith(prefix)
            }
    for key, thing in things.items():
        if key not in states:
            known = ", ".join(k for k in states if not k.startswith(_RULE))
            raise UserError(
                f"arignote.load: the checkpoint in {folder} has no entry {key!r}. It contains only "
                f"{known}."
            )
        thing.load_state_dict(states.pop(key))
    for key, session in sessions.items():
        if key not in states:
            raise UserError(
                f"arignote.load: the checkpoint in {folder} was saved with fewer attached modules "
                "than the script has attached now"
            )
        mine = states.pop(key)
        # A state that was equal on all workers is stored once, and not in each worker's file.
        rule_states = [theirs["things"].get(key, mine) for theirs in saved.states]
        rule_states[0] = rule_states[0] | states.pop(key + _SAMPLES, {})
        session.load_rule_state(rule_states, same_workers=saved.same_workers)
        # Format 2 stores no recorder state. A script that has already trained keeps its counters.
        recorders = [theirs["recorders"][key] for theirs in saved.states if "recorders" in theirs]
        if recorders and not session.recorder.steps:
            session.recorder.merge(recorders, 0 if saved.same_workers else saved.rank)
        session.recorder.start()
    # The seed is only used if the number of workers has changed.
    new_seed = 0 if saved.same_workers else _number(saved.name)
    saved.restore_random(new_seed)
    if saved.name == MEMORY:
        of_step = ""
        if sessions:
            first = next(iter(sessions.values()))
            of_step = f" of step {first.steps:,}"
        warn_once(f"resuming from the in-memory snapshot{of_step}")
    elif "checkpoint" in saved.common and env_vars.RESTARTED_VARIABLE not in os.environ:
        warn_once(
            f"resuming from the snapshot that an earlier run saved in {folder} after a failure"
        )
    if not saved.same_workers:
        before = saved.common["workers"]
        now = store.comm.size
        warn_once(
            f"the checkpoint in {folder} was saved by {before} workers, but this run has {now}"
        )
    return states
