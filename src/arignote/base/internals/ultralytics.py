"""The private names of Ultralytics that we use."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

from arignote.base.internals.imports import after_import
from arignote.base.internals.patches import Patch
from arignote.base.internals.registry import replace

_TRAINER, _MODEL = "ultralytics.engine.trainer", "ultralytics.engine.model"
_DATA = "ultralytics.data.utils"


def watch(construct: Callable[..., None], validate: Callable[..., Any]) -> None:
    """Replace the trainers' constructor and `model.val`. Each function first gets the original."""

    def by(around: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(original)(lambda *given, **options: around(original, *given, **options))

    trainers = Patch(lambda: sys.modules[_TRAINER].BaseTrainer, "__init__", partial(by, construct))
    models = Patch(lambda: sys.modules[_MODEL].Model, "val", partial(by, validate))
    after_import(_TRAINER, trainers.hold)
    after_import(_MODEL, models.hold)


def is_known() -> bool:
    """Return whether this version leaves CUDA_VISIBLE_DEVICES alone, and so fits `spread`."""
    return hasattr(sys.modules.get(_TRAINER), "parse_device")


@contextmanager
def validating_alone() -> Iterator[None]:
    """Let the validators take this process for the only one."""
    ranks = [
        (module, name, vars(module)[name])
        for path, module in list(sys.modules.items())
        if path.startswith("ultralytics.") and path.endswith((".val", ".validator"))
        for name in vars(module).keys() & {"RANK", "LOCAL_RANK"}
    ]
    for module, name, _ in ranks:
        replace(module, name, -1)
    try:
        yield
    finally:
        for module, name, rank in ranks:
            replace(module, name, rank)


def patch_of_folder(change: Callable[[Path], Path]) -> Patch:
    """Return the patch that changes a trainer's folder, once it has its `args` and `device`."""

    def wrap(original: Callable[..., Path]) -> Callable[..., Path]:
        return lambda *arguments, **options: change(original(*arguments, **options))

    return Patch(lambda: sys.modules[_TRAINER], "get_save_dir", wrap)


def skip_label_caches(below: Path) -> None:
    """Keep this process from saving what it has learned from a scan of the labels in a folder."""

    def wrap(original: Callable[[Path], bool]) -> Callable[[Path], bool]:
        return lambda folder: not Path(folder).resolve().is_relative_to(below) and original(folder)

    with suppress(KeyError):
        Patch(lambda: sys.modules[_DATA], "is_dir_writeable", wrap).hold()


def spread(trainer: Any, workers: int) -> None:
    """Let a new trainer use the process group that exists."""
    trainer.world_size, trainer._setup_ddp = workers, lambda: None
    # Only rank 0 would load the best weights at the end, but the script goes on in every worker.
    if _MODEL in sys.modules:
        replace(sys.modules[_MODEL], "RANK", 0)
