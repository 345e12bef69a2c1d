"""Print the README's tables of speedups and losses from the stored results.

    python benchmarks/readme.py

The first line of the output names the versions of Arignote that produced these results.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import median

import click
import same_job
import zero_loss
from links import figures, plan
from links.plan import Result
from links.tables import markdown_table

Pairs = list[tuple[Result, Result]]
"""Each run of Arignote, followed by the corresponding run without compression."""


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
    others = f"{on_distilgpt2('ddp')} (calculated)", on_distilgpt2("fp16"), "not measured"
    methods = "plain DDP", "DDP with fp16 gradients", "DDP with tuned PowerSGD", "Arignote"
    return markdown_table(
        ["job and bandwidth", *methods],
        [
            [gpt, *map(on_gpt, (plan.DDP, plan.FP16, plan.TUNED)), f"**{on_gpt(plan.AUTO)}**"],
            [distilgpt2, *others, f"**{on_distilgpt2('auto')}**"],
        ],
    )


def loss_comparisons(
    links: figures.Results, fine_tuning: dict[str, Result]
) -> dict[tuple[str, str], Pairs]:
    """Return the runs behind each row of the loss table, keyed by job and learning rate."""

    def paired(results: dict, names: Iterable[Sequence]) -> Pairs:
        return [(results[ours], results[theirs]) for ours, theirs in names]

    seeds, constant = plan.SEEDS, plan.CONSTANT_GPT
    whole = [[plan.whole_run(one, seed) for one in (plan.AUTO, plan.ONE)] for seed in seeds]
    halved = [plan.small_batch_runs(seed)[::-1] for seed in seeds]
    methods = plan.CHOSEN[2], plan.DDP
    long = [[plan.Run(plan.LOSS, constant, one, seed=seed) for one in methods] for seed in seeds]
    rounds = [(f"auto/{one}", f"alone/{one}") for one in same_job.runs_of(fine_tuning, "auto")]
    zero = [(f"trickle/{seed}", f"alone/{seed}") for seed in zero_loss.SEEDS]
    return {
        (f"the GPT above, {plan.WHOLE_GPT.steps} steps", "decayed"): paired(links, whole),
        (f"the GPT with half the batch size, {plan.SMALL_BATCH_GPT.steps} steps", "decayed"): (
            paired(links, halved)
        ),
        (f"distilgpt2 above, {same_job.STEPS} steps", "decayed"): paired(fine_tuning, rounds),
        (f"the GPT, {constant.steps} steps", "constant"): paired(links, long),
        (f"distilgpt2 with DeepSpeed, {zero_loss.STEPS} steps", "constant"): (
            paired(same_job.stored(zero_loss.RESULTS), zero)
        ),
    }


def loss_range(pairs: Pairs) -> str:
    """Format the lowest and highest relative change in the final loss."""
    changes = sorted(ours["loss"] / theirs["loss"] - 1 for ours, theirs in pairs)
    return " to ".join(dict.fromkeys(f"{change:+.1%}" for change in (changes[0], changes[-1])))


@click.command(help=__doc__)
def main() -> None:
    links, fine_tuning = plan.measured(plan.RESULTS), same_job.stored(same_job.RESULTS)
    comparisons = loss_comparisons(links, fine_tuning)
    timed = [one for run, one in links.items() if run.part in (plan.WHOLE, plan.CURVE)]
    compared = [one for pairs in comparisons.values() for pair in pairs for one in pair]
    versions = sorted({one["version"] for one in (*timed, *fine_tuning.values(), *compared)})
    rows = [[*key, loss_range(pairs)] for key, pairs in comparisons.items()]
    click.echo(f"measured with Arignote {' and '.join(versions)}\n")
    click.echo(f"{speedup_table(links, fine_tuning)}\n")
    click.echo(markdown_table(["job", "learning rate", "change in the final loss"], rows))


if __name__ == "__main__":
    main()
