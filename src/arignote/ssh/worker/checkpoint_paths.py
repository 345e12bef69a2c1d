"""Tell the launcher where the Hugging Face Trainer saves, long before its first checkpoint."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from arignote.base.env_vars import RESTARTABLE_VARIABLE
from arignote.base.internals.trainer import around_train
from arignote.ssh.worker.paths import paths
from arignote.ssh.worker.reports import Used, report
from arignote.ssh.worker.results import Action

SAVES_TO = "saves to"
"""The `how` of a `Used` report about a directory whose checkpoints all workers will load."""


def watch_trainer(resolve: Callable[[Any], str]) -> None:
    """Report the Trainer's `output_dir` when training starts.

    Args:
        resolve: returns the absolute location of a path on this host.
    """

    def train(original: Callable[..., Any], trainer: Any, given: dict[str, Any]) -> Any:
        folder = resolve(trainer.args.output_dir)
        if paths().within(folder) is None:
            paths().results.note_name(paths().located(trainer.args.output_dir), folder)
            paths().results.record(Action.SAVES_IN, folder)
        may_resume = RESTARTABLE_VARIABLE in os.environ and trainer.args.save_strategy != "no"
        # Only the launcher knows whether `.arignoteignore` hides the checkpoints from other hosts.
        if may_resume or trainer.args.load_best_model_at_end:
            report(Used(SAVES_TO, folder))
        return original(**given)

    around_train(train)
