"""Commands that show something: `list`, `doctor`, `plot`, `report`, `watch`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click

from arignote.cli.options import given_layers, set_options, where_options
from arignote.cli.train import newest_run
from arignote.compat.reports import doctor_keys
from arignote.config.plugins import Registry
from arignote.config.registry import CODECS, DATA, MODELS, ROUTES, RULES

_FAMILIES: dict[str, tuple[Registry, ...]] = {
    "rules": (RULES,),
    "exchanges": (ROUTES, CODECS),
    "models": (MODELS,),
    "data": (DATA,),
    "augmentations": (),
}


@click.command("list", short_help="List rules, exchanges, models, data sets and more.")
@click.argument("family", required=False, type=click.Choice(list(_FAMILIES)))
def list_families(family: str | None) -> None:
    """List rules, exchanges (routes and codecs), models, data sets and augmentations."""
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
    """The steps of `train.augment`, with the defaults of their options."""
    from arignote.config.augment_options import STEPS

    click.echo("augmentations")
    for name, options in STEPS.items():
        defaults = ",".join(f"{key}={value}" for key, value in options().model_dump().items())
        click.echo(f"  {name:<17} {defaults}".rstrip())


def _list_models() -> None:
    """Name, parameters, input (a sample's shape, classes), paper and summary in columns."""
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


@click.command(short_help="What this machine, or each host, has and lacks.")
@where_options
@set_options
@click.option(
    "--timeout",
    type=click.FloatRange(1, 3600),
    default=60.0,
    show_default=True,
    help="Seconds that a host may take to answer.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0, 3600),
    default=60.0,
    show_default=True,
    help="After this time, no further link between hosts is measured.",
)
@click.option(
    "--train",
    is_flag=True,
    help="Instead, train small models, compare them with one process, and write a report.",
)
@click.option("--json", "as_json", is_flag=True, help="One JSON object instead of a table.")
def doctor(timeout: float, seconds: float, train: bool, as_json: bool, **given: Any) -> int:
    """Report software, MPI, cores, memory and GPUs, with advice for what is wrong.

    With --hosts or --hostfile, or in an allocation (Slurm, LSF, PBS): of every host, how they
    differ, and how fast the links between them are. The exit code is 1 if anything is wrong.
    """
    from arignote.config.load import resolve
    from arignote.tools.doctor.checks import examine

    settings = resolve(given_layers(given, {})).launch
    if train:
        return _try_training(given, as_json=as_json)
    found = examine(settings, timeout_seconds=timeout, link_seconds=seconds)
    if as_json:
        click.echo(json.dumps(doctor_keys(found.model_dump()), indent=1))
        return 1 if found.advice else 0
    for host, facts in found.hosts.items():
        click.echo(host if facts else f"{host} did not answer")
        if facts:
            # Under MIG, and with unified memory, NVML tells no sizes.
            gpus = [
                g["name"] + (f" ({g['free_gib']} of {g['gib']} GiB free)" if g["gib"] else "")
                for g in facts.gpus
            ]
            rows = facts.software | {
                "cores": facts.cores,
                **facts.topology,
                "free memory": f"{facts.free_memory_gib} of {facts.memory_gib} GiB",
                "free /dev/shm": f"{facts.free_shared_memory_gib} GiB",
                "interfaces": ", ".join(" ".join([n, *a]) for n, a in facts.addresses.items()),
                "GPUs": ", ".join(gpus) or f"none ({facts.gpu_problem})",
            }
            if facts.ways:
                ways = (f"{way or 'none'} to {other}" for other, way in facts.ways.items())
                rows["routes"] = ", ".join(ways)
            if facts.clock_seconds is not None:
                rows["clock"] = f"{facts.clock_seconds * 1e3:+.1f} ms"
            _echo_rows(rows)
    if found.mpi:
        click.echo("MPI job")
        _echo_rows(found.mpi)
    for link in found.links:
        click.echo(
            f"link {link.first} - {link.second}: {link.there_mbit:,.0f} Mbit/s there, "
            f"{link.back_mbit:,.0f} back, latency {link.latency_us:,.0f} µs"
        )
    if found.links_left_out:
        click.echo(f"{found.links_left_out} links were not measured within --seconds")
    for line in found.advice:
        click.echo(f"advice: {line}")
    if not found.advice:
        click.echo("nothing is wrong")
    return 1 if found.advice else 0


def _try_training(given: dict[str, Any], *, as_json: bool) -> int:
    from arignote.base.topology import count_gpus
    from arignote.config.load import resolve
    from arignote.launch.hosts import allocation_layer
    from arignote.tools.doctor.report_file import write_report
    from arignote.tools.doctor.self_test import try_training

    lowest = {"launch": {"workers": max(2, count_gpus() or 0)}}
    layers = given_layers(given, {})
    allocated = allocation_layer([layer for _, layer in layers], {})
    trial, details = try_training(resolve([("", lowest), ("", allocated), *layers]).launch)
    click.echo(json.dumps(vars(trial), indent=1) if as_json else trial.text())
    file = write_report(trial.text(), details)
    click.echo(f"arignote: {file} has these results and the details, for a bug report", err=True)
    return 1 if trial.problems else 0


def _echo_rows(rows: dict[str, Any]) -> None:
    for name, value in rows.items():
        click.echo(f"  {name:<14} {value}")


@click.command(short_help="Draw loss, accuracy and phases of runs.")
@click.argument("runs", nargs=-1)
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    help="A .png, .svg or .pdf.  [default: RUN/plot.png; of several runs ./plot.png]",
)
@click.option(
    "--against",
    type=click.Choice(["epochs", "steps", "seconds", "bytes"]),
    help="The horizontal axis.  [default: epochs; steps for your own loop]",
)
def plot(runs: tuple[str, ...], output: str | None, against: str | None) -> None:
    """Draw loss, accuracy and phases of runs (default: the newest in runs/) into one figure."""
    from arignote.tools.views.plots import plot_runs

    folders, target = _folders_and_target(runs, output, "plot.png")
    plot_runs(folders, target, against)
    click.echo(f"plot {target}")


@click.command(short_help="Write a page with all about runs.")
@click.argument("runs", nargs=-1)
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    help="The page.  [default: RUN/report.html; of several runs ./report.html]",
)
def report(runs: tuple[str, ...], output: str | None) -> None:
    """Write one HTML page about runs (default: the newest in runs/), side by side.

    It has curves, phases, restarts, warnings and settings, and opens without a network.
    """
    from arignote.tools.views.report import write_report

    folders, target = _folders_and_target(runs, output, "report.html")
    write_report(folders, target)
    click.echo(f"report {target}")


@click.command(short_help="Follow a run in the terminal.")
@click.argument("run", required=False)
def watch(run: str | None) -> None:
    """Show how far RUN is (default: the newest in runs/), its curves, and what its workers do.

    Works wherever the run's folder can be seen. Ctrl-C ends the watching, not the run. If the
    output is not a terminal, the state of the run is printed once.
    """
    from arignote.launch.run_folder import has_launcher
    from arignote.tools.views.watch import watch as follow

    folder = Path(run) if run else newest_run(scripts=True)
    follow(folder, lambda: has_launcher(folder))


@click.command(short_help="Print a completion script for bash, zsh or fish.")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print a script that makes SHELL complete our commands: eval "$(arignote completion bash)"."""
    from click.shell_completion import get_completion_class

    found = get_completion_class(shell)
    assert found is not None
    click.echo(found(context.find_root().command, {}, "arignote", "_ARIGNOTE_COMPLETE").source())


def _folders_and_target(
    runs: tuple[str, ...], output: str | None, name: str
) -> tuple[list[Path], Path]:
    """The folders of the runs, and the file to write: by default beside them."""
    folders = [Path(run) for run in runs] or [newest_run(scripts=True)]
    beside = folders[0] / name if len(folders) == 1 else Path(name)
    found = [run for folder in folders for run in _runs_in(folder)]
    return found, Path(output) if output else beside


def _runs_in(folder: Path) -> list[Path]:
    """The folder itself, or the runs in it, as `arignote compare` writes them."""
    from arignote.recorder.events import EVENTS_FILE

    inside = sorted(file.parent for file in folder.glob(f"*/{EVENTS_FILE}"))
    return inside if inside and not (folder / EVENTS_FILE).exists() else [folder]
