"""`arignote run -n 2 script.py ...`: start a user's own script as workers."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import click

from arignote.cli.options import devices_option, given_layers, placement_options


@click.command(
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
    short_help="Start a Python script of your own as workers.",
)
@placement_options
@devices_option
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def run(script: str, arguments: tuple[str, ...], dry_run: bool, **given: Any) -> int:
    """Start SCRIPT as workers: a Python file that calls arignote.attach, hvd.init or
    torch.distributed.init_process_group("arignote").

    Everything after SCRIPT goes to the script.
    """
    from arignote.config.load import resolve
    from arignote.errors import UserError
    from arignote.launch.command import prepare
    from arignote.launch.hosts import allocation_layer
    from arignote.launch.placement import place
    from arignote.launch.script import run_script, with_ranks

    if not Path(script).is_file():
        raise UserError(
            f"no script {script!r}: check the path; write "
            "arignote run [OPTIONS] SCRIPT [ARGUMENTS], without `python`"
        )
    layers = given_layers(given, {})
    allocated = allocation_layer([layer for _, layer in layers], {})
    settings = resolve([("", allocated), *layers]).launch
    placement = place(settings)
    command = with_ranks([sys.executable, script, *arguments], placement)
    launched = prepare(settings, command, placement)
    if dry_run:
        click.echo(launched.shell())
        return 0
    if not launched.flavor.has_launcher and not settings.restarts:
        # One worker needs no launcher: terminal, debugger and exit code are the script's own.
        sys.stdout.flush()
        os.execve(command[0], command, launched.environment)
    return run_script(settings, launched)
