"""`arignote run -n 2 script.py ...`: start a user's own script as workers."""

from __future__ import annotations

import os
import sys
import uuid
from pathlib import Path
from typing import Any

import click

from arignote.cli.options import devices_option, given_layers, placement_options
from arignote.cli.train import new_run_folder


@click.command(
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
    short_help="Start a Python script of your own as workers.",
)
@placement_options
@devices_option
@click.option(
    "--rule",
    metavar="RULE[:K=V,...]",
    help="A synchronous rule that takes over the exchange of the script's DDP modules.",
)
@click.option("--exchange", metavar="auto|ROUTE[:CODEC]", help="How that rule exchanges vectors.")
@click.option("--out", metavar="DIR", help="Record the run there, for watch, report and plot.")
@click.option("--log", metavar="tensorboard|wandb|mlflow", help="Show curves there during the run.")
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def run(script: str, arguments: tuple[str, ...], dry_run: bool, **given: Any) -> int:
    """Start SCRIPT as workers: a Python file that calls arignote.attach, hvd.init or
    torch.distributed.init_process_group("arignote").

    Everything after SCRIPT goes to the script.
    """
    from arignote.base.control import RULE_VARIABLE, RUN_VARIABLE
    from arignote.base.errors import UserError
    from arignote.config.load import resolve
    from arignote.launch.hosts import allocation_layer
    from arignote.launch.script import prepare_script, run_recorded, run_script
    from arignote.launch.script_rule import rule_variables
    from arignote.recorder.events import OUT_VARIABLE

    if not Path(script).is_file():
        raise UserError(
            f"no script {script!r}: check the path; write "
            "arignote run [OPTIONS] SCRIPT [ARGUMENTS], without `python`"
        )
    layers = given_layers(given, {"recorder.log": given["log"]})
    allocated = allocation_layer([layer for _, layer in layers], {})
    resolved = resolve([("", allocated), *layers])
    settings, log = resolved.launch, resolved.recorder.log
    variables = rule_variables(given["rule"], given["exchange"], settings)
    folder = Path(given["out"]) if given["out"] else None
    if folder is None and log != "none":
        folder = new_run_folder(Path(script).stem)
    if folder is not None:
        variables[OUT_VARIABLE] = str(folder.resolve())
    if settings.restarts:
        variables[RUN_VARIABLE] = uuid.uuid4().hex
    words = [script, *arguments]
    launched = prepare_script(settings, words, variables)
    if dry_run:
        click.echo(launched.shell())
        return 0
    if folder is not None:
        return run_recorded(settings, launched, folder, log, words)
    if not (launched.flavor.has_launcher or settings.restarts or RULE_VARIABLE in variables):
        # One worker needs no launcher: terminal, debugger and exit code are the script's own.
        sys.stdout.flush()
        os.execve(launched.argv[0], launched.argv, launched.environment)
    return run_script(settings, launched, words=words)
