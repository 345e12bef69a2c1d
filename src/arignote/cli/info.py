"""The informational commands `arignote list`, `plot`, `report`, `watch` and `completion`."""

from __future__ import annotations

from pathlib import Path

import click

from arignote.cli.train import newest_run
from arignote.config.plugins import Registry
from arignote.config.registry import CODECS, DATA, HOOKS, MODELS, ROUTES, RULES

_FAMILIES: dict[str, tuple[Registry, ...]] = {
    "rules": (RULES, HOOKS),
    "exchanges": (ROUTES, CODECS),
    "models": (MODELS,),
    "data": (DATA,),
    "augmentations": (),
}


@click.command("list", short_help="List the available rules, exchanges, models and datasets.")
@click.argument("family", required=False, type=click.Choice(list(_FAMILIES)))
def list_families(family: str | None) -> None:
    """List the available rules, exchanges (routes and codecs), models, datasets and
    augmentations."""
    for name in [family] if family else _FAMILIES:
        if name == "augmentations":
            _list_augmentations()
        for registry in _FAMILIES[name]:
            if registry is MODELS:
                _list_models()
                continue
            click.echo(f"{registry.kind}s")
            for entry in registry:
                click.echo(f"  {entry.name:<17} {entry.summary}")


def _list_augmentations() -> None:
    """Print the available data augmentations with their default options."""
    from arignote.config.augment_options import STEPS

    click.echo("augmentations")
    for name, options in STEPS.items():
        defaults = ",".join(f"{key}={value}" for key, value in options().model_dump().items())
        click.echo(f"  {name:<17} {defaults}".rstrip())


def _list_models() -> None:
    """Print a table of the built-in models with their size, input shape, paper and summary."""
    rows = [("models", "parameters", "input, classes", "paper", "")]
    rows += [
        (f"  {entry.name}", entry.parameters, entry.input, entry.paper, entry.summary)
        for entry in MODELS
    ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for name, parameters, *words in rows:
        cells = [name.ljust(widths[0]), parameters.rjust(widths[1])]
        cells += [word.ljust(width) for word, width in zip(words, widths[2:], strict=True)]
        click.echo("  ".join(cells).rstrip())


@click.command(short_help="Plot the loss, accuracy and time breakdown of runs.")
@click.argument("runs", nargs=-1)
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    help=(
        "Output file (.png, .svg or .pdf).  [default: RUN/plot.png, or ./plot.png for multiple "
        "runs]"
    ),
)
@click.option(
    "--against",
    type=click.Choice(["epochs", "steps", "seconds", "bytes"]),
    help="The quantity on the x-axis.  [default: epochs, or steps for a custom training loop]",
)
def plot(runs: tuple[str, ...], output: str | None, against: str | None) -> None:
    """Plot the loss, accuracy and time per training phase of one or more runs in a single figure.

    RUNS are run directories. The default is the most recent run in runs/.
    """
    from arignote.tools.views.plots import plot_runs

    folders, target = _folders_and_target(runs, output, "plot.png")
    plot_runs(folders, target, against)
    click.echo(f"plot {target}")


@click.command(short_help="Write an HTML report for one or more runs.")
@click.argument("runs", nargs=-1)
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    help="Output file.  [default: RUN/report.html, or ./report.html for multiple runs]",
)
def report(runs: tuple[str, ...], output: str | None) -> None:
    """Write an HTML report that shows one or more runs side by side.

    RUNS are run directories. The default is the most recent run in runs/. The report includes
    training curves, the time per training phase, restarts, warnings and settings. It is a single
    file that you can open offline.
    """
    from arignote.tools.views.report import write_report

    folders, target = _folders_and_target(runs, output, "report.html")
    write_report(folders, target)
    click.echo(f"report {target}")


@click.command(short_help="Monitor a run in the terminal.")
@click.argument("run", required=False)
def watch(run: str | None) -> None:
    """Show the progress, training curves and worker activity of a run in the terminal.

    RUN is a run directory, and defaults to the most recent run in runs/. You can watch from any
    machine that can read that directory. Pressing Ctrl-C stops watching but does not stop the run.
    If the output is not a terminal, the current status is printed once.
    """
    from arignote.launch_common.folder_lock import has_launcher
    from arignote.tools.views.watch import watch as follow

    folder = Path(run) if run else newest_run(scripts=True)
    follow(folder, lambda: has_launcher(folder))


@click.command(short_help="Print a completion script for bash, zsh or fish.")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print a shell script that enables tab completion for arignote. To enable it in bash, run:

    \b
        eval "$(arignote completion bash)"
    """
    from click.shell_completion import get_completion_class

    found = get_completion_class(shell)
    assert found is not None
    click.echo(found(context.find_root().command, {}, "arignote", "_ARIGNOTE_COMPLETE").source())


def _folders_and_target(
    runs: tuple[str, ...], output: str | None, name: str
) -> tuple[list[Path], Path]:
    """Return the run directories to read and the output file to write, applying the defaults."""
    folders = [Path(run) for run in runs] or [newest_run(scripts=True)]
    beside = folders[0] / name if len(folders) == 1 else Path(name)
    found = [run for folder in folders for run in _runs_in(folder)]
    return found, Path(output) if output else beside


def _runs_in(folder: Path) -> list[Path]:
    """Return the run directories inside `folder`, or `[folder]` if it is a run or contains none."""
    from arignote.recorder.events import EVENTS_FILE

    inside = sorted(file.parent for file in folder.glob(f"*/{EVENTS_FILE}"))
    return inside if inside and not (folder / EVENTS_FILE).exists() else [folder]
