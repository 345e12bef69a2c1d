"""After a restart, resume the Hugging Face Trainer from its newest complete checkpoint.

In a run that may be restarted, each checkpoint gets a small marker file, the *seal*. It identifies
the run and the `train` call, and lists the other files. We invalidate the seal before the Trainer
overwrites a checkpoint, and write it after the last file. It is copied with the checkpoint, so it
does not matter where worker 0 runs, or what the launcher knew before a host was lost.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.utils.data import Subset

from arignote.base import control, env_vars, wording
from arignote.base.internals import trainer as internals
from arignote.comm.waiting import say
from arignote.drop_in.frameworks import output_dir, resumed_batch
from arignote.drop_in.frameworks.json_collectives import all_gather_json

SEAL = "arignote_restart.json"
_SETTINGS = ("learning_rate", "max_steps", "num_train_epochs", "seed")
_counters: dict[int, Iterator[int]] = defaultdict(itertools.count)


def prepare() -> None:
    """Patch `Trainer.train` to support automatic resuming, once transformers is imported."""
    internals.around_train(_train)


def _train(original: Callable[..., Any], trainer: Any, given: dict[str, Any]) -> Any:
    output_dir.agree(trainer.args)
    check = resumed_batch.check(trainer, given.get("resume_from_checkpoint"))
    try:
        return _train_or_resume(original, trainer, given)
    finally:
        check.remove()


def _train_or_resume(original: Callable[..., Any], trainer: Any, given: dict[str, Any]) -> Any:
    run = os.environ.get(env_vars.RESTARTABLE_VARIABLE) or os.environ.get(env_vars.RUN_VARIABLE)
    if not run:
        return original(**given)
    control.mark(control.HAS_TRAINER)
    name = Path(trainer.args.output_dir).resolve().name
    call = {
        "call": f"{run}-{_name_of_call(trainer, name)}",
        "undated_call": f"{run}-{_name_of_call(trainer, f'/{output_dir.undated(name)}')}",
    }
    task = _digest_of_task(trainer)
    holders = [
        internals.patch_of_new_checkpoints(_break_seal).hold(),
        internals.patch_of_written_checkpoints(partial(_seal, trainer, call, task)).hold(),
    ]
    try:
        if _is_restart() and not given.get("resume_from_checkpoint"):
            # A hyperparameter search samples new values after a restart, so do not resume it.
            found = None if given.get("trial") else _newest(trainer.args, call, task)
            line = wording.trainer_begins_again(trainer.args.output_dir)
            if found is not None:
                folder, has_finished = found
                given = given | {"resume_from_checkpoint": str(folder)}
                # With --min-workers, a restart may have fewer workers.
                holders.append(resumed_batch.check(trainer, None if has_finished else folder))
                line = wording.trainer_goes_on(str(folder), has_finished=has_finished)
                # Resuming from the final checkpoint would make the Trainer train past the end.
                holders += [internals.without_epochs(trainer)] if has_finished else []
            if trainer.args.process_index == 0:
                say(line)
        return original(**given)
    finally:
        for holder in reversed(holders):
            holder.remove()


def _is_restart() -> bool:
    has_count = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    return has_count or env_vars.RESTARTED_VARIABLE in os.environ


def _name_of_call(trainer: Any, name_of_folder: str) -> str:
    """Return a unique identifier for this `train` call that stays the same across restarts.

    We count only the calls with the same settings, since a script may skip a finished stage.
    """
    facts = [getattr(trainer.args, name) for name in _SETTINGS]
    facts += [type(trainer).__name__, name_of_folder]
    with suppress(TypeError):
        facts.append(len(trainer.train_dataset))
    kind = zlib.crc32(repr(facts).encode())
    number = next(_counters[kind])
    # Over ssh, a shell script may run Python several times. Each start has a new control directory.
    if env_vars.RESTARTABLE_VARIABLE in os.environ and (folder := control.folder()) is not None:
        prefix = f"train-{trainer.args.process_index}-{kind}-"
        number = len(list(folder.glob(f"{prefix}*")))
        control.mark(f"{prefix}{number}")
    return f"{kind}-{number}"


def _digest_of_task(trainer: Any) -> int:
    """Return a checksum of the Trainer's numeric settings, model size and a few data samples."""
    settings = vars(trainer.args).items()
    facts: list[object] = [
        (k, v) for k, v in settings if type(v) in (int, float) and "rank" not in k
    ]
    facts.append(
        sum(
            parameter.numel() for parameter in trainer.model.parameters() if parameter.requires_grad
        )
    )
    data = trainer.train_dataset
    if hasattr(data, "with_format") and hasattr(data, "__len__"):
        data = data.with_format(None)
    elif not isinstance(data, list):
        data = data.indices if isinstance(data, Subset) else []
    facts += [data[place] for place in (0, len(data) // 2, len(data) - 1) if len(data)]
    return zlib.crc32(re.sub("0x[0-9a-f]+", "", repr(facts)).encode())


def _break_seal(folder: Path) -> None:
    # Other workers begin a checkpoint at any time, even after worker 0 has finished it.
    if os.environ.get("RANK", "0") == "0" and (folder / SEAL).exists():
        (folder / SEAL).write_text("{}")


def _seal(trainer: Any, call: dict[str, str], task: int, folder: Path) -> None:
    # Omit the RNG state files. They are optional, and the Trainer does not wait for them.
    names = sorted(
        file.name for file in folder.iterdir() if not file.name.startswith(("rng_", "."))
    )
    seal = {**call, "task": task, "step": trainer.state.global_step, "files": names}
    (folder / SEAL).write_text(json.dumps(seal | {"is_last": trainer.control.should_training_stop}))


def _newest(arguments: Any, call: dict[str, str], task: int) -> tuple[Path, bool] | None:
    """Return the newest checkpoint that all workers have, and whether training ended there.

    Return None if there is no such checkpoint. All ranks must call this.
    """
    own, is_another_stage = {}, False
    places = [(place, "undated_call") for place in output_dir.earlier_names(arguments.output_dir)]
    places.append((Path(arguments.output_dir), "call"))
    for folder, key in [(found, key) for top, key in places for found in top.glob("checkpoint-*")]:
        with suppress(OSError, ValueError, KeyError):
            seal = json.loads((folder / SEAL).read_text())
            if seal[key] == call[key] and _is_complete(folder, seal["files"], arguments):
                own[seal["step"]] = folder, seal["is_last"]
                is_another_stage |= seal["is_last"] and seal["task"] != task
    # The script may have skipped a finished stage, such as a fold, which had the same name.
    own = {} if is_another_stage else own
    steps: list[Any] = [list(own)]
    if arguments.world_size > 1 and dist.is_initialized():
        steps = all_gather_json(list(own))
    common = set(own).intersection(*steps)
    return own[max(common)] if common else None


def _is_complete(folder: Path, names: list[str], arguments: Any) -> bool:
    # DeepSpeed has the optimizer's state in global_stepN.
    has_optimizer = any("optimizer" in name or name.startswith("global_step") for name in names)
    random_state = folder / f"rng_state_{arguments.process_index}.pth"
    is_torn = random_state.exists() and not zipfile.is_zipfile(random_state)
    # On a remote host, `exists` downloads a large file, but `lexists` does not.
    has_all = all(os.path.lexists(folder / name) for name in names)
    return has_optimizer and has_all and not is_torn and not arguments.save_only_model
