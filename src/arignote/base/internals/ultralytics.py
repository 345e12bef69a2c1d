"""Patches that make Ultralytics (YOLO) train on the workers that Arignote has started."""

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
    """Wrap `BaseTrainer.__init__` and `Model.val`. Each wrapper receives the original first."""

    def by(around: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(original)(lambda *given, **options: around(original, *given, **options))

    trainers = Patch(lambda: sys.modules[_TRAINER].BaseTrainer, "__init__", partial(by, construct))
    models = Patch(lambda: sys.modules[_MODEL].Model, "val", partial(by, validate))
    after_import(_TRAINER, trainers.hold)
    after_import(_MODEL, models.hold)


def is_known() -> bool:
    """Return whether this Ultralytics version leaves CUDA_VISIBLE_DEVICES unchanged."""
    return hasattr(sys.modules.get(_TRAINER), "parse_device")


@contextmanager
def validating_alone() -> Iterator[None]:
    """Temporarily make the Ultralytics validators behave as in a single-process run."""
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
    """Return a patch that applies `change` to the output directory of an Ultralytics trainer."""

    def wrap(original: Callable[..., Path]) -> Callable[..., Path]:
        return lambda *arguments, **options: change(original(*arguments, **options))

    return Patch(lambda: sys.modules[_TRAINER], "get_save_dir", wrap)


def skip_label_caches(below: Path) -> None:
    """Keep this process from writing label cache files for the datasets under `below`."""

    def wrap(original: Callable[[Path], bool]) -> Callable[[Path], bool]:
        return lambda folder: not Path(folder).resolve().is_relative_to(below) and original(folder)

    with suppress(KeyError):
        Patch(lambda: sys.modules[_DATA], "is_dir_writeable", wrap).hold()


def spread(trainer: Any, workers: int) -> None:
    """Make a new Ultralytics trainer use the existing process group instead of creating one."""
    trainer.world_size, trainer._setup_ddp = workers, lambda: None
    # Only rank 0 would load the best weights at the end, but the script goes on in every worker.
    if _MODEL in sys.modules:
        replace(sys.modules[_MODEL], "RANK", 0)
