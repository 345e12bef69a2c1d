"""Multi-node support for Ultralytics, which normally uses only the local GPUs in `device=`.

With several GPUs, Ultralytics' first process checks the options, picks the output directory and
starts the workers. Under `arignote run` the workers are already running, so they do this setup
together. The training loop is unchanged.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist

from arignote.base.errors import shorten
from arignote.base.internals import ultralytics as internals
from arignote.comm.waiting import say
from arignote.drop_in.frameworks import metrics_json
from arignote.drop_in.frameworks.json_collectives import broadcast_json
from arignote.drop_in.unsupported import stop

_TIMEOUT = timedelta(hours=3)
"""Ultralytics uses the same timeout, because a worker may have to scan a large dataset."""


def prepare() -> None:
    """Patch Ultralytics for multi-node training once it is imported."""
    internals.watch(_construct, _validate)


def _workers() -> int:
    is_worker = os.environ.get("ARIGNOTE_STARTED") == str(os.getpid())
    return int(os.environ.get("WORLD_SIZE", "1")) if is_worker else 1


def _construct(original: Callable[..., None], trainer: Any, /, *given: Any, **options: Any) -> None:
    if (workers := _workers()) == 1 or not internals.is_known():
        if workers > int(os.environ.get("LOCAL_WORLD_SIZE", workers)) and os.environ["RANK"] == "0":
            say(
                "Arignote cannot run this version of Ultralytics on more than one host. Install "
                "ultralytics==8.4.190 for multi-node training."
            )
        original(trainer, *given, **options)
        return
    holder = internals.patch_of_folder(partial(_join, trainer, workers)).hold()
    try:
        original(trainer, *given, **options)
    finally:
        holder.remove()
    internals.spread(trainer, workers)
    trainer.final_eval = partial(_evaluate_for_all, trainer, trainer.final_eval)
    if dist.get_rank() > 0:
        # A label cache contains host-specific paths, and all hosts would write it at once.
        internals.skip_label_caches(Path.cwd())
    dist.barrier()
    # A worker without the best weights would skip the last validation, for which the others wait.
    if not (trainer.save_dir / "args.yaml").exists():
        stop(
            f"Ultralytics saves its results to {trainer.save_dir}, which worker {dist.get_rank()} "
            "cannot read. Choose a location inside the working directory, for example by passing "
            'project="$PWD/runs" to Ultralytics.'
        )


def _join(trainer: Any, workers: int, folder: Path) -> Path:
    """Create the process group, and return worker 0's output directory."""
    _check_options(trainer.args, trainer.device, workers)
    trainer.device = _own_gpu(str(trainer.args.device))
    torch.cuda.set_device(trainer.device)
    if not dist.is_initialized():
        dist.init_process_group("nccl", timeout=_TIMEOUT, device_id=trainer.device)
    if dist.get_rank() == 0 and not trainer.args.resume:
        # With exist_ok=True, the constructors of all workers would race to do this.
        (folder / "results.csv").unlink(missing_ok=True)
    # Other workers would pick the very first run's directory and delete its results.csv.
    own = folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder
    return Path(broadcast_json(str(own))).absolute()


def _check_options(options: Any, device: torch.device, workers: int) -> None:
    if device.type != "cuda":
        stop(
            f"Ultralytics cannot train on {workers} workers with device={device.type}. Give each "
            "worker a GPU and pass device=0 instead."
        )
    if options.batch < workers:
        stop(
            f"Ultralytics cannot train on {workers} workers with batch={options.batch}. Pass the "
            f"total batch size for all workers (for example, batch={16 * workers})."
        )
    if options.rect:
        stop(
            f"Ultralytics cannot train on {workers} workers with rect=True, because the workers "
            "would get different numbers of batches. Pass rect=False instead."
        )


def _own_gpu(listed: str) -> torch.device:
    """Return this worker's GPU from Ultralytics' `device=` list.

    If the list has too few entries, the local rank is used as the GPU index.
    """
    index, numbers = int(os.environ["LOCAL_RANK"]), listed.split(",")
    if len(numbers) >= int(os.environ["LOCAL_WORLD_SIZE"]) and numbers[index].isdecimal():
        index = int(numbers[index])
    return torch.device("cuda", index)


def _evaluate_for_all(trainer: Any, evaluate: Callable[[], None]) -> None:
    """Run the final evaluation and broadcast its metrics, since the script may branch on them."""
    evaluate()
    validator, rank = trainer.validator, dist.get_rank()
    own = getattr(validator, "metrics", None)
    encoded = broadcast_json(metrics_json.encode(own) if rank == 0 else None)
    if rank == 0 or encoded == metrics_json.encode(None):
        return
    # Ultralytics adds the confusion matrix to the metrics only on worker 0.
    if hasattr(own, "__dict__") and hasattr(validator, "confusion_matrix"):
        vars(own).setdefault("confusion_matrix", validator.confusion_matrix)
    skipped: list[str] = []
    validator.metrics = metrics_json.decode(encoded, own, skipped)
    if skipped and rank == 1:
        say(
            f"only worker 0 has the final value of the validator's {shorten(skipped)}, because "
            "Arignote can send only numbers, strings, arrays and containers of them. If your "
            "script needs such a value on every worker, broadcast it yourself."
        )


def _validate(original: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
    """Run `model.val` independently on each worker, keeping only worker 0's output files."""
    if _workers() == 1 or not internals.is_known():
        return original(*given, **options)
    with internals.validating_alone(), TemporaryDirectory() as folder:
        own = {} if os.environ["RANK"] == "0" else {"save_dir": folder}
        return original(*given, **options | own)
