"""Measure Arignote on one GPU, which two emulated hosts share.

    python benchmarks/gpu.py measure 'speed/gpt2/*' --out gpu.jsonl
    python benchmarks/gpu.py report speed --results gpu.jsonl

Without patterns, `measure` runs all jobs, which `list` names. The emulated hosts need root
privileges. See docs/benchmarks/gpu.md for the method.
"""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from one_gpu import plan, tables
from one_gpu.launch import Bench, JobError
from one_gpu.plan import Job

from arignote import __version__


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command("list")
def list_jobs() -> None:
    """Print the names of all jobs."""
    click.echo("\n".join(plan.JOBS))


def select(patterns: tuple[str, ...]) -> list[Job]:
    """Return the jobs whose names match, in the order of the patterns."""
    names = {}
    for pattern in patterns or ("*",):
        if not (found := [name for name in plan.JOBS if fnmatchcase(name, pattern)]):
            raise click.UsageError(f"no job matches {pattern!r}. The command `list` names them.")
        names |= dict.fromkeys(found)
    return [plan.JOBS[name] for name in names]


@main.command()
@click.argument("patterns", nargs=-1)
@click.option("--out", type=Path, default=Path("gpu.jsonl"), help="Append the results here.")
@click.option("--jobs", type=click.IntRange(1), default=3, help="How many jobs start at a time.")
@click.option("--seconds", type=click.IntRange(1), default=600, help="Each job's time on the GPU.")
@click.option("--profile", is_flag=True, help="Add a profile of worker 0 to the logs.")
@click.option("--tiny", is_flag=True, help="Test the benchmark with tiny models, even on a CPU.")
def measure(
    patterns: tuple[str, ...], out: Path, jobs: int, seconds: int, profile: bool, tiny: bool
) -> None:
    """Run the jobs that match the shell-style PATTERNS."""
    chosen = select(patterns)
    if tiny:
        chosen = [replace(job, warm=min(job.warm, 3), steps=3) for job in chosen]
    logs = out.with_name(f"{out.stem}-logs")
    logs.mkdir(parents=True, exist_ok=True)

    def run(job: Job) -> bool:
        try:
            result = bench.run(job) | {"version": __version__}
        except JobError as error:
            click.echo(f"error: {error}", err=True)
            return False
        with out.open("a") as file:
            file.write(json.dumps(result) + "\n")
        shown = "step_ms", "sent_mb", "validation_loss", "images_per_second"
        click.echo(
            " ".join([job.name, *(f"{key}={result[key]}" for key in shown if key in result)])
        )
        return True

    with TemporaryDirectory(prefix="arignote-gpu-") as name, ThreadPoolExecutor(jobs) as pool:
        bench = Bench(Path(name), logs.resolve(), seconds, tiny, profile)
        (bench.home / "gpu.lock").touch()
        # Share the compiled kernels, so that only a machine's first job has to wait for them.
        (Path.home() / ".triton").mkdir(exist_ok=True)
        (bench.home / ".triton").symlink_to(Path.home() / ".triton")
        if any(job.part == "loss" for job in chosen):
            from one_gpu.corpus import write_tokens

            write_tokens(bench.home / "tokens.npy")
        have_results = list(pool.map(run, chosen))
    sys.exit(0 if all(have_results) else 1)


@main.command()
@click.argument("table", type=click.Choice(list(tables.TABLES)))
@click.option("--results", type=Path, default=Path("gpu.jsonl"), help="What `measure` has written.")
def report(table: str, results: Path) -> None:
    """Print a table from a file of results."""
    try:
        click.echo(tables.table(table, plan.stored(results)))
    except OSError as error:
        raise click.UsageError(f"cannot read the results: {error}") from None
    except KeyError as error:
        raise click.UsageError(f"this table needs the job {error}. Measure it first.") from None


if __name__ == "__main__":
    main()
