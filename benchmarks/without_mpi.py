"""Compare a step over gloo with one over MPI, for `--rule bsp` on two emulated hosts.

    python benchmarks/without_mpi.py                   # 1 Gbit/s and 100 Mbit/s
    python benchmarks/without_mpi.py 10gbit --model cnn

The script is `plain_ddp.py`, with one worker and one thread on each host (`scripts/netlab`). It is
started by `arignote run` and by one torchrun on each host, in turns, with the same link rate set
for both, so that both send the same. The ratio is the median step over gloo divided by that over
MPI.
"""

from __future__ import annotations

from statistics import median

import click
from unchanged_script import (
    ALL_MODELS,
    SCRIPT,
    Times,
    arignote_run,
    echo_headings,
    echo_row,
    torchrun,
)

MBIT = {"100mbit": 100, "1gbit": 1000, "10gbit": 10_000}
MODELS = {"100mbit": ("mlp", "cnn"), "1gbit": ALL_MODELS, "10gbit": ALL_MODELS}


@click.command()
@click.argument("links", nargs=-1, type=click.Choice(list(MBIT)))
@click.option("--model", "chosen", multiple=True, type=click.Choice(ALL_MODELS))
@click.option("--seconds", default=1.5, show_default=True, help="For each model in each start.")
@click.option("--starts", default=2, show_default=True, help="Of each launcher on each link.")
def main(links: tuple[str, ...], chosen: tuple[str, ...], seconds: float, starts: int) -> None:
    """Print the median step over gloo, and its ratio to that over MPI."""
    echo_headings("model", "link", "gloo, ms", "ratio to MPI")
    for link in links or ("1gbit", "100mbit"):
        models, over_mpi, over_gloo = chosen or MODELS[link], Times(), Times()
        script, mbit = [str(SCRIPT), str(seconds), *models], MBIT[link]
        variables = "ARIGNOTE_RULE=bsp", f"ARIGNOTE_LINK_MBIT={mbit}"
        for _ in range(starts):
            over_mpi.add_start(arignote_run(link, [f"--set=launch.link_mbit={mbit}", *script]))
            over_gloo.add_start(torchrun(link, script, variables))
        for model in models:
            mpi, gloo = (median(times.steps[model]) * 1e3 for times in (over_mpi, over_gloo))
            echo_row(model, f"{mbit:,} Mbit/s", f"{gloo:,.1f}", f"{gloo / mpi:.2f}")


if __name__ == "__main__":
    main()
