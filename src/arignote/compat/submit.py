"""Deprecated options of `arignote submit`, now replaced by piping its output to sbatch."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import click

from arignote.base.errors import UserError
from arignote.compat.settings import note

_SBATCH_SECONDS = 60
_SET_BY_SUBMIT = {
    **dict.fromkeys(("--nodes", "-N"), "--nodes"),
    **dict.fromkeys(("--ntasks", "-n"), "-n"),
    **dict.fromkeys(("--time", "-t"), "--time"),
    **dict.fromkeys(("--cpus-per-task", "-c"), "--set launch.threads=K"),
    "--signal": "--save-before",
}
"""Maps the sbatch options that `submit` sets itself to the Arignote options that control them."""

OPTIONS = [
    click.Option(["--job-name"], default="", hidden=True),
    click.Option(["--partition"], default="", hidden=True),
    click.Option(["--sbatch"], multiple=True, hidden=True),
    click.Option(["--to"], hidden=True),
    click.Option(["--go"], is_flag=True, hidden=True),
]


def sbatch_options(given: dict[str, Any]) -> list[str]:
    """Return the sbatch options requested with --job-name, --partition and --sbatch.

    Raises:
        UserError: a value is not an sbatch option, or is an option that `submit` sets itself.
    """
    named = {"--job-name": given["job_name"], "--partition": given["partition"]}
    options = [*(f"{name}={value}" for name, value in named.items() if value), *given["sbatch"]]
    for option in options:
        match = re.fullmatch(r"(--[a-z][a-z-]*)(?:=.*)?|(-[A-Za-z]).*", option)
        if match is None or not option.isprintable():
            raise UserError(f"expected an sbatch option such as --account=NAME, but got {option!r}")
        if ours := _SET_BY_SUBMIT.get(match[1] or match[2]):
            raise UserError(
                f"--sbatch cannot be used for {option!r}, because `arignote submit` sets that "
                f"option itself. Use {ours} instead."
            )
    if options or given["go"]:
        note(f"pipe the script to sbatch: arignote submit ... | {shlex.join(['sbatch', *options])}")
    return options


def deliver(script: str, run_folder: Path, given: dict[str, Any]) -> None:
    """Write the batch script to the --to file and/or submit it (--go). By default, print it.

    Raises:
        UserError: the file cannot be written, there is no sbatch, or Slurm rejects the job.
    """
    if given["go"] and shutil.which("sbatch") is None:
        raise UserError(
            "sbatch was not found on PATH. Run without --go, and submit the script from a machine "
            "that has Slurm."
        )
    if given["to"]:
        note(f"redirect the script: arignote submit ... > {given['to']}")
        try:
            Path(given["to"]).write_text(script, encoding="utf-8")
        except OSError as error:
            raise UserError(f"cannot write --to {given['to']}: {error.strerror}") from None
    if given["go"]:
        job = _sbatch(script)
        click.echo(f"submitted job {job}: run directory {run_folder}, output slurm-{job}.out")
    elif not given["to"]:
        click.echo(script, nl=False)


def _sbatch(script: str) -> str:
    """Submit a script with sbatch, and return the job ID."""
    try:
        done = subprocess.run(
            ["sbatch", "--parsable"],
            input=script,
            capture_output=True,
            text=True,
            timeout=_SBATCH_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UserError(
            f"sbatch failed ({error}). Run sinfo to check that Slurm is responding."
        ) from None
    if done.returncode:
        why = "; ".join(line.removeprefix("sbatch: error: ") for line in done.stderr.splitlines())
        raise UserError(f"Slurm rejected the job: {why or f'exit code {done.returncode}'}")
    return done.stdout.strip().partition(";")[0]
