"""Measure the multi-worker speedup of the Theano-MPI paper's models over a single worker.

    arignote run -n 2 benchmarks/scaling.py alexnet:128 googlenet:32

The number after a model is a worker's batch. Each round has one step of `arignote train` on all
workers, and one on worker 0 while the others sleep. A first round is not counted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median

import click
import torch

from arignote.comm.process_groups import ProcessGroups, form_groups
from arignote.comm.serial import SerialCommunicator
from arignote.config.load import nest, resolve
from arignote.config.model_source import find_model
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.recorder.summary import markdown_table
from arignote.session.no_exchange_warning import note_exchange
from arignote.session.process import process
from arignote.tools.bench.harness import Case, measure
from arignote.trainer.torch_task import TorchTask

IMAGES = 5120
"""The paper reports its times for this many images."""
CPU = torch.device("cpu")


def stepper(model: str, batch_size: int, groups: ProcessGroups) -> Callable[[], None]:
    """Return a function that loads a batch and runs one `bsp` training step on `groups`."""
    source, comm = find_model(model), groups.workers
    own = {
        "run.model": model,
        "run.data": "synthetic:3x224x224,1000,train=1024,validation=1",
        "train.batch_size": batch_size,
        # The gradients would vanish if the model memorized the batch.
        "optimizer.learning_rate": 1e-4,
        "launch.workers": comm.size,
    }
    settings = resolve([("", nest(layer, "")) for layer in (source.defaults, own)])
    exchange, recorder = open_exchange(settings.run.exchange, comm, CPU), Recorder()
    task = TorchTask(source.load()(), settings, comm, exchange.route, CPU)
    spec = settings.run.rule
    rule = spec.type(spec.options, comm, exchange, recorder, groups=groups, seed=settings.run.seed)
    rule.start(task.replica)

    def step() -> None:
        recorder.start()
        rule.step(task.replica, task.train(0, 0, comm.rank, recorder))
        recorder.steps += 1

    return step


def with_range(values: Sequence[float], form: str) -> str:
    """Format `values` as their median, followed by their range in parentheses."""
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def row(model: str, batch_size: int, rounds: int) -> list[str]:
    """Benchmark a model and return its table row. All ranks must call this."""
    groups = process().groups
    comm = groups.workers
    together = Case("all", stepper(model, batch_size, groups))
    serial = form_groups(SerialCommunicator(), 0)
    step = stepper(model, batch_size, serial) if comm.rank == 0 else lambda: None
    alone = Case("one", step, alone=True)
    measure(model, [together, alone], comm, 0, least_rounds=rounds)
    slowest = map(max, zip(*comm.allgather_object(together.seconds, "the times"), strict=True))
    many = [seconds * IMAGES / batch_size / comm.size for seconds in slowest]
    one = [seconds * IMAGES / batch_size for seconds in alone.seconds]
    speedups = [first / second for first, second in zip(one, many, strict=True)]
    times = (with_range(seconds, ",.0f") for seconds in (one, many))
    return [f"`{model}`", str(batch_size), *times, with_range(speedups, ".2f")]


@click.command(help=__doc__)
@click.argument("models", nargs=-1, required=True)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
def main(models: Sequence[str], rounds: int) -> None:
    """Benchmark each model and print a table of speedups."""
    torch.set_num_threads(1)
    comm = process().groups.workers
    # The steps below do not go through `attach`, which would tell this itself.
    note_exchange()
    lines = [["model", "a worker's batch", "n = 1", f"n = {comm.size}", "speedup"]]
    for model, _, batch_size in (text.partition(":") for text in models):
        lines.append(row(model, int(batch_size), rounds))
    if comm.rank == 0:
        click.echo(markdown_table(lines))


if __name__ == "__main__":
    main()
