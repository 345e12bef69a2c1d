"""`arignote compare`: which rule, exchange and number of workers suit a model?"""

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
    short_help="Train with several rules, exchanges and numbers of workers.",
)
@click.argument("arguments", metavar="MODEL [OPTIONS OF TRAIN]", nargs=-1, type=click.UNPROCESSED)
@click.option("--rules", type=NameList(), default="bsp,ddp", metavar="A,B,...", help="As --rule.")
@click.option(
    "--exchanges", type=NameList(), default="auto", metavar="A,B,...", help="As --exchange."
)
@click.option("-n", "--workers", type=NameList(numbers=True), default="2", metavar="N,...")
@click.option("--lr", "rates", type=NameList(), metavar="X,...", help="Show the best of these.")
@click.option(
    "--trials", type=click.IntRange(0), default=0, help="Runs per row to tune --lr and period."
)
@click.option("--seeds", type=click.IntRange(1), default=1, help="Runs of each kind.")
@click.option("--target", type=float, metavar="ACCURACY", help="Show when it was reached.")
@click.option("--out", type=Path, default=f"{RUNS_FOLDER}/compare", help="Where all runs go.")
def compare(arguments: tuple[str, ...], rates: list[str] | None, **given: Any) -> None:
    """Train MODEL with every combination, each from the same weights on as many samples.

    The other OPTIONS are those of `arignote train`. The rule `ddp` is torch's
    DistributedDataParallel over gloo. If a run uses several hosts, the first host also trains
    alone, as the baseline. If you start a comparison again, finished runs are kept, and an
    interrupted one is resumed.
    """
    from arignote.tools.compare import compare as run

    for name, value in _options(arguments).items():
        if name in _OF_ONE_RUN and value is not None and value is not False:
            raise UserError(f"--{name.replace('_', '-')} is for a single run: leave it out")
    run(arguments, rates=rates or [""], check=_check, **given)


def _options(arguments: Sequence[str]) -> dict[str, Any]:
    """The options of `arignote train`, by name."""
    parent = click.get_current_context()
    return train.make_context("arignote train", [*arguments], parent=parent).params


def _check(arguments: Sequence[str]) -> Settings:
    """The settings of `arignote train ARGUMENTS`, or the UserError with which it would end."""
    from arignote.launch.train import check

    settings: Settings = settings_of(_options(arguments), None)
    check(settings)
    if settings.train.steps:
        raise UserError("with train.steps, more workers see more samples: use --epochs")
    return settings
