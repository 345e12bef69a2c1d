"""Compare `arignote predict` with runs on emulated hosts, and with Theano-MPI's tables.

    scripts/netlab 4 1gbit -- python benchmarks/prediction.py measure 1gbit OUT.jsonl   # one pass
    python benchmarks/prediction.py compare OUT.jsonl
    python benchmarks/prediction.py theano-mpi

Emulated hosts share this machine's cores, so costs are measured with as many workers as the runs
have.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from itertools import pairwise, product
from pathlib import Path
from statistics import median, quantiles
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Any

from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.load import nest, resolve
from arignote.config.model_source import find_model
from arignote.config.rule_spec import RuleSpec
from arignote.forkserver.stub import SHARED_SERVER
from arignote.launch.series import one_fork_server, train
from arignote.predict.advice import Choice, Prediction, best, choices_of, predictions
from arignote.predict.calibration import measure_costs, parse_link
from arignote.predict.formulas import Cluster, CodecCosts, Costs, Link, Step, codec_of, predict
from arignote.recorder.events import read_events
from arignote.recorder.summary import markdown_table

BATCH_SIZES = {"cifar10-cnn": 32, "gpt-nano": 4, "cifar10-alexnet": 16}
PERIOD = 4
RULES = ("bsp", "bsp:delay=1", f"diloco:period={PERIOD}", f"easgd:period={PERIOD}")
CODECS = ("fp16", "int8", "powersgd")
WORKERS = (2, 4)
SETTINGS = {
    "run.data": "synthetic:3x32x32,10,train=100000",
    "optimizer.learning_rate": 1e-4,
    "launch.threads": 1,
    "launch.bind": False,
    "launch.restarts": 0,
}
TIMED = ("launch.check_hosts=false", "train.validate_every_epochs=0", "recorder.every_seconds=1e-9")
RUN_SECONDS = 1.5
TEXT = Path(__file__).parents[1] / "LICENSE"
THEANO_MPI = {
    "2017 AlexNet-128b": (128, 20.50, (10.35, 0.78), 5.13 + 0.54, 2.63 + 0.61),
    "2017 GoogLeNet-32b": (32, 63.89, (31.40, 1.00), 15.51 + 0.71, 7.69 + 0.80),
    "2017 VGG16-16b": (16, 358.29, (176.08, 13.90), 90.44 + 9.28, 55.12 + 12.59),
    "2017 VGG16-32b": (32, 343.37, (169.12, 7.14), 86.97 + 4.80, 43.29 + 5.41),
    "2017 ResNet50-64b": (64, 163.15, (80.09, 0.81), 40.25 + 0.56, 20.12 + 0.57),
    "2016-03 AlexNet-128b": (128, 31.4, (16.8, 0), 9.2, 5.6),
    "2016-03 GoogLeNet-32b": (32, 147.2, (81.7, 0), 57.2, 57.5),
    "2016-03 VGG-32b": (32, 410.3, (216.0, 0), 113.8, 64.7),
    "2016-04 AlexNet-128b": (128, 31.20, (15.65, 0), 7.78, 3.90),
    "2016-04 GoogLeNet-32b": (32, 134.90, (67.38, 0), 33.60, 16.81),
    "2016-10 AlexNet-128b": (128, 20.42, (10.68, 0), 5.45, 3.11),
    "2016-10 GoogLeNet-32b": (32, 73.24, (35.88, 0), 18.45, 9.59),
    "2016-10 VGG-16b": (16, 353.48, (191.97, 0), 99.18, 66.89),
    "2016-10 VGG-32b": (32, 332.32, (163.70, 0), 82.65, 49.42),
}
"""From the versions of its README: batch size, and seconds for `IMAGES` with 1, 2, 4 and 8 GPUs.
Those with 2 are (training, exchange) if the table has them apart."""
IMAGES = 5120


@contextmanager
def warm_hosts() -> Iterator[dict[str, str]]:
    """A fork server on each host, so that runs need not import torch."""
    with one_fork_server() as variables, ExitStack() as stack:
        name = variables[SHARED_SERVER].partition(" ")[2]
        setup = f"SLURM_LOCALID=0 OMP_NUM_THREADS=1 PYTHONPATH={os.environ.get('PYTHONPATH', '')}"
        command = f"{setup} {sys.executable} -m arignote.forkserver.step {name} > /dev/null"
        for host in ("h1", "h2", "h3"):
            stack.enter_context(subprocess.Popen(["ssh", host, command], stdin=subprocess.PIPE))
        yield variables


def hosts(count: int, per_host: int = 1) -> str:
    """The option of `arignote train` for so many emulated hosts."""
    return "--hosts=" + ",".join(f"h{host}:{per_host}" for host in range(count))


def choices(cluster: Cluster) -> list[Choice]:
    """The rules and exchanges of the study."""
    return choices_of(RULES, ["auto", *(f"asa:{codec}" for codec in CODECS)], cluster, resolve([]))[
        0
    ]


def step_seconds(arguments: list[str], steps: int, variables: dict[str, str]) -> float:
    """The mean time of about so many steps of a run, after its first period."""
    with TemporaryDirectory() as name:
        train(
            [*arguments, *(f"--set={s}" for s in TIMED), f"--steps={PERIOD + steps}"],
            Path(name),
            variables,
        )
        events = [
            e for e in read_events(Path(name)) if e["event"] == "step" and e["step"] >= PERIOD
        ]
    return float(
        (events[-1]["time"] - events[0]["time"]) / (events[-1]["step"] - events[0]["step"])
    )


def measure(link: str, out: str) -> None:
    """Append the costs and the runs of each model and placement to `out`, one line each."""
    with (
        warm_hosts() as variables,
        Path(out).open("a", buffering=1) as file,
        NamedTemporaryFile() as text,
    ):
        Path(text.name).write_text(50 * TEXT.read_text())
        for workers, model in product(WORKERS, BATCH_SIZES):
            given = {**SETTINGS, "run.model": model, "train.batch_size": BATCH_SIZES[model]}
            given |= {"run.data": f"text:{text.name}"} if "gpt" in model else {}
            layers = (find_model(model).defaults, given, {"launch.workers": workers})
            settings = resolve([("", nest(layer, "")) for layer in layers])
            cluster = Cluster(workers, parse_link(link))
            costs, _ = measure_costs(settings, (codec_of(c.exchange) for c in choices(cluster)), 5)
            common = [f"--set={key}={json.dumps(value)}" for key, value in given.items()]
            common += [hosts(cluster.hosts)]
            runs = {}
            for row in predictions(costs, cluster, choices(cluster)):
                rule, exchange = row.choice.rule, row.choice.exchange
                least = 3 if rule.options.asynchronous else 2
                steps = PERIOD * max(least, round(RUN_SECONDS / row.step.seconds / PERIOD))
                arguments = [*common, f"--rule={rule}", f"--exchange={exchange}"]
                runs[str(row.choice)] = step_seconds(arguments, steps, variables)
            where = {"model": model, "link": link, "workers": workers}
            file.write(json.dumps({**where, "costs": asdict(costs), "runs": runs}) + "\n")


def predicted(line: dict[str, Any]) -> list[Prediction]:
    """The predictions from the costs in a line that `measure` wrote."""
    codecs = {name: CodecCosts(**fields) for name, fields in line["costs"]["codecs"].items()}
    cluster = Cluster(line["workers"], parse_link(line["link"]))
    return predictions(Costs(**line["costs"] | {"codecs": codecs}), cluster, choices(cluster))


def compare(path: str) -> None:
    """Print measured milliseconds with the errors of their predictions; medians over the passes."""
    lines = [json.loads(line) for line in Path(path).read_text().splitlines()]
    table = [["model", "n", "rule", "fp32", *CODECS]]
    verdicts = [["model", "n", "recommended", "slower than the best by"]]
    errors, single, noise = [], [], []
    for model, workers in product(BATCH_SIZES, WORKERS):
        passes = [line for line in lines if (line["model"], line["workers"]) == (model, workers)]
        rows, measured = [], {}
        for same in zip(*map(predicted, passes), strict=True):
            middle = median(each.step.seconds for each in same)
            row = replace(same[0], step=Step(middle, limit=same[0].step.limit))
            runs = [line["runs"][str(row.choice)] for line in passes]
            measured[row.choice] = seconds = median(runs)
            rows.append(row)
            errors.append(abs(error := row.step.seconds / seconds - 1))
            single += [abs(each.step.seconds / seconds - 1) for each in same]
            noise += [abs(one / other - 1) for one, other in pairwise(runs)]
            if row.choice.exchange.is_auto:
                table.append([model, str(workers), str(row.choice.rule)])
            table[-1].append(f"{seconds * 1e3:.0f} ({error:+.0%})")
        chosen = best(rows).choice
        loss = measured[chosen] / min(measured.values()) - 1
        verdicts.append([model, str(workers), str(chosen), f"{loss:.0%}"])
    table = [[*row, *[""] * (len(table[0]) - len(row))] for row in table]
    sys.stdout.write(
        f"{markdown_table(table)}\n\n{markdown_table(verdicts)}\n\n"
        f"- Medians: {summary(errors)}\n"
        f"- From a single measurement of the costs: {summary(single)}\n"
        f"- A run as a prediction of the same run in the next pass: {summary(noise)}\n"
    )


def theano_mpi() -> None:
    """Predict the columns of 4 and 8 GPUs from those of 1 and 2."""
    table = [["README, model", "4 GPUs", "predicted", "8 GPUs", "predicted"]]
    errors, choice = [], (RuleSpec("bsp:overlap=off"), ExchangeSpec("asa"))
    for name, (batch_size, one, (two, exchange), four, eight) in THEANO_MPI.items():
        compute = two if exchange else min(two, one / 2)
        steps = IMAGES / (2 * batch_size)
        # Only the time of a vector on the link matters, so we let a byte take a second.
        vector = CodecCosts(0.0, (two + exchange - compute) / steps)
        costs = Costs(parameters=1, compute_seconds=compute / steps, codecs={"fp32": vector})
        table.append([name])
        for workers, measured in ((4, four), (8, eight)):
            step = predict(costs, Cluster(workers, Link(1.0, 0.0)), *choice)
            seconds = step.seconds * IMAGES / (workers * batch_size)
            errors.append(abs(error := seconds / measured - 1))
            table[-1] += [f"{measured:.2f}", f"{seconds:.2f} ({error:+.1%})"]
    sys.stdout.write(f"{markdown_table(table)}\n\n{summary(errors)}\n")


def summary(errors: list[float]) -> str:
    """How large the errors are."""
    return (
        f"{len(errors)} predictions: median error {median(errors):.1%}, nine of ten within "
        f"{quantiles(errors, n=10)[-1]:.0%}, worst {max(errors):.0%}; "
        f"{sum(e <= 0.1 for e in errors)} within 10%, {sum(e <= 0.25 for e in errors)} within 25%"
    )


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["measure", rate, target]:
            measure(rate, target)
        case ["compare", source]:
            compare(source)
        case ["theano-mpi"]:
            theano_mpi()
        case _:
            sys.exit(__doc__)
