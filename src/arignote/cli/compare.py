"""The `arignote compare` command, which trains a model in several configurations."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from arignote.base.errors import UserError
from arignote.cli.bench import NameList
from arignote.cli.train import RUNS_FOLDER, settings_of, train

if TYPE_CHECKING:
    from arignote.config.settings import Settings

_OF_ONE_RUN = ("rule", "exchange", "seed", "resume", "auto_resume", "dry_run")


@click.command(
    context_settings={"ignore_unknown_options": True, "show_default": True},
    short_help="Compare rules, exchanges and worker counts on a model.",
)
@click.argument("arguments", metavar="MODEL [OPTIONS OF TRAIN]", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--rules",
    type=NameList(),
    default="bsp,ddp",
    metavar="A,B,...",
    help="Rules to compare, in the format of --rule.",
)
@click.option(
    "--exchanges",
    type=NameList(),
    default="auto",
    metavar="A,B,...",
    help="Exchanges to compare, in the format of --exchange.",
)
@click.option(
    "-n",
    "--workers",
    type=NameList(numbers=True),
    default="2",
    metavar="N,...",
    help="Worker counts to compare.",
)
@click.option(
    "--lr",
    "rates",
    type=NameList(),
    metavar="X,...",
    help="Learning rates to try. Each row shows the best result.",
)
@click.option(
    "--trials",
    type=click.IntRange(0),
    default=0,
    help="Number of trials per row for tuning the learning rate and the rule's period.",
)
@click.option(
    "--seeds",
    type=click.IntRange(1),
    default=1,
    help="Number of random seeds to run for each combination.",
)
@click.option(
    "--target",
    type=float,
    metavar="ACCURACY",
    help="Report when each combination first reached this accuracy.",
)
@click.option(
    "--out", type=Path, default=f"{RUNS_FOLDER}/compare", help="Output directory for all runs."
)
def compare(arguments: tuple[str, ...], rates: list[str] | None, **given: Any) -> None:
    """Train MODEL with every combination of the given rules, exchanges and worker counts.

    Every run starts from the same weights and trains on the same number of samples. Any other
    options are passed to `arignote train`. The rule `ddp` is PyTorch's DistributedDataParallel with
    the Gloo backend. If a run uses multiple hosts, the first host also trains alone to provide a
    baseline. If you repeat the command, it keeps finished runs and resumes an interrupted run.

    The table shows each combination's accuracy, throughput and share of time spent communicating.
    If -n includes 1, it also shows the speedup over one worker. An asterisk marks runs whose
    workers had to share CPU cores or GPUs. A plot and an HTML report are saved in the output
    directory.
    """
    from arignote.tools.compare import compare as run

    for name, value in _options(arguments).items():
        if name in _OF_ONE_RUN and value is not None and value is not False:
            raise UserError(
                f"--{name.replace('_', '-')} only applies to a single run, so it cannot be used "
                "with compare"
            )
    run(arguments, rates=rates or [""], check=_check, **given)


def _options(arguments: Sequence[str]) -> dict[str, Any]:
    """Parse `arguments` as options of `arignote train`, and return their values by name."""
    parent = click.get_current_context()
    return train.make_context("arignote train", [*arguments], parent=parent).params


def _check(arguments: Sequence[str]) -> Settings:
    """Return the validated settings for `arignote train ARGUMENTS`, or raise a UserError."""
    from arignote.launch.train import check
    from arignote.launch_common.mpi_guard import require_opt_out

    settings: Settings = settings_of(_options(arguments), None)
    check(settings)
    require_opt_out(settings.launch)
    if settings.train.steps:
        raise UserError(
            "compare does not support train.steps, because runs with more workers would see more "
            "samples. Use --epochs instead."
        )
    return settings
