"""Print the README's tables of speedups and losses from the stored results.

    python benchmarks/readme.py

The first line of the output names the versions of Arignote that produced these results.
"""

from __future__ import annotations

from statistics import median

import click
import same_job
from links import figures, plan
from links.plan import Result
from links.tables import loss_summary, markdown_table

_QUOTED_PARTS = plan.WHOLE, plan.CURVE, plan.LOSS


def speedup_table(links: figures.Results, fine_tuning: dict[str, Result]) -> str:
    """Return the median end-to-end speedup of each method on the two jobs."""

    def on_gpt(method: str) -> str:
        runs, alone = (figures.whole_runs(links, one) for one in (method, plan.ONE))
        return f"{median(figures.speedups(runs, alone, figures.whole_seconds)):.2f}"

    def on_distilgpt2(job: str) -> str:
        return f"{median(same_job.speeds(fine_tuning, job, 'alone')):.2f}"

    mbit = f"{plan.whole_run(plan.AUTO, 0).mbit:g}", same_job.RATE.removesuffix("mbit")
    gpt = f"[training a small GPT](docs/benchmarks/across-hosts.md), {mbit[0]} Mbit/s"
    distilgpt2 = f"[fine-tuning distilgpt2](docs/benchmarks/same-job.md), {mbit[1]} Mbit/s"
    staying = "the same GPT, in [a script that cannot switch to `trickle`](#limitations)"
    peers = [on_gpt(method) for method in (plan.DDP, plan.FP16, plan.TUNED)]
    others = f"{on_distilgpt2('ddp')} (calculated)", on_distilgpt2("fp16"), "not measured"
    methods = "plain DDP", "DDP with fp16 gradients", "DDP with tuned PowerSGD", "Arignote"
    return markdown_table(
        ["job and bandwidth", *methods],
        [
            [gpt, *peers, on_gpt(plan.AUTO)],
            [staying, *["as above"] * len(peers), on_gpt(plan.STAYING)],
            [distilgpt2, *others, on_distilgpt2("auto")],
        ],
    )


@click.command(help=__doc__)
def main() -> None:
    links, fine_tuning = plan.measured(plan.RESULTS), same_job.stored(same_job.RESULTS)
    quoted = [one for run, one in links.items() if run.part in _QUOTED_PARTS]
    versions = sorted({one["version"] for one in (*quoted, *fine_tuning.values())})
    click.echo(f"measured with Arignote {' and '.join(versions)}\n")
    click.echo(f"{speedup_table(links, fine_tuning)}\n")
    click.echo(loss_summary(links))


if __name__ == "__main__":
    main()
