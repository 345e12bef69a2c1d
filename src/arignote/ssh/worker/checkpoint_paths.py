"""With `--restarts`, tell the launcher where the script saves its checkpoints.

Only the launcher knows the patterns of `.arignoteignore`. It warns if they exclude such a path,
because the remote workers could then not resume after a restart.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

from arignote.base.env_vars import RESTARTABLE_VARIABLE
from arignote.ssh.worker.reports import Used, report

SAVES_TO = "saves to"
"""The `how` of a `Used` report about a checkpoint. A directory's path ends with a slash."""
_CHECKPOINT = re.compile(
    r"\.(pth?(\.tar)?|ckpt|safetensors|distcp|bin)$"
    r"|(checkpoint|ckpt)[^/.]*(/[^/.]*)?(\.(pkl|tar|npz))?$"
    r"|/checkpoint-\d+/[^/]*\.(json|model|py|txt)$"
)
"""The last alternative is for the Trainer, which needs all files of a checkpoint to resume."""
_MOST_REPORTS, _MOST_PER_FOLDER = 1000, 20
_reported: set[str] = set()
_counts: Counter[str] = Counter()
"""The number of reports about each directory."""


def note_write(path: str) -> None:
    """Report a write to the absolute `path` if the file is named like a checkpoint."""
    if RESTARTABLE_VARIABLE in os.environ and _CHECKPOINT.search(path):
        _report(path)


def watch_trainer(resolve: Callable[[Any], str]) -> None:
    """Report the Trainer's `output_dir` when training starts, long before the first save.

    Args:
        resolve: returns the absolute location of a path on this host.
    """
    if RESTARTABLE_VARIABLE not in os.environ:
        return
    from arignote.base.internals.trainer import around_train

    def train(original: Callable[..., Any], trainer: Any, given: dict[str, Any]) -> Any:
        _report(f"{resolve(trainer.args.output_dir)}/")
        return original(**given)

    around_train(train)


def _report(path: str) -> None:
    # A script that preprocesses a dataset may write millions of such files. The limit for each
    # directory leaves some reports for the real checkpoints.
    kind = re.sub(r"\d+", "0", path)
    folder = kind.rpartition("/")[0]
    has_room = len(_reported) < _MOST_REPORTS and _counts[folder] < _MOST_PER_FOLDER
    if has_room and kind not in _reported:
        _reported.add(kind)
        _counts[folder] += 1
        report(Used(SAVES_TO, path))
