"""Compare `arignote predict` with runs on emulated hosts, and with Theano-MPI's tables.

    python benchmarks/prediction.py measure
    python benchmarks/prediction.py theano-mpi

`measure` trains with the default rule and exchange on two emulated hosts (`scripts/netlab`), with
one worker on each. It needs an idle machine.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click

from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.rule_spec import RuleSpec
from arignote.recorder.events import read_events
from arignote.recorder.summary import markdown_table
from arignote.tools.predict.formulas import Cluster, CodecCosts, Costs, SwitchPort, predict

ROOT = Path(__file__).parents[1]
ARIGNOTE = (sys.executable, "-m", "arignote")
CASES = (
    ("cifar10-cnn", 32, "100mbit"),
    ("cifar10-alexnet", 16, "100mbit"),
    ("cifar10-alexnet", 16, "1gbit"),
    ("gpt-nano", 4, "1gbit"),
)
"""A model, the size of its batches, and a link."""
SECONDS, WARM_UP_STEPS, LEAST_STEPS = 3, 4, 8
SETTINGS = ("launch.threads=1", "loading.loaders=0", "optimizer.learning_rate=1e-4")
RUN_SETTINGS = (
    "launch.bind=false",
    "launch.check_hosts=false",
    "launch.restarts=0",
    "train.validate_every_epochs=0",
    "checkpoint.every_epochs=0",
    "recorder.every_seconds=1e-9",
)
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


@click.group()
def main() -> None:
    """Compare `arignote predict` with runs on emulated hosts, and with Theano-MPI's tables."""


def output_of(*words: str) -> str:
    """Run a command, and return what it printed. If it fails, exit with its code."""
    done = subprocess.run(words, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(done.returncode)
    return done.stdout


def predicted_seconds(arguments: list[str], link: str) -> float:
    """Return the step time that `arignote predict` estimates for `bsp` on two hosts."""
    choice = ("--workers=2", f"--link={link}", "--rules=bsp", "--exchanges=auto")
    printed = output_of(*ARIGNOTE, "predict", *arguments, *choice, f"--seconds={SECONDS}", "--json")
    (row,) = json.loads(printed)["rows"]
    return float(row["seconds"])


def measured_seconds(arguments: list[str], link: str, steps: int) -> float:
    """Return the mean time of `steps` steps of `arignote train` on two hosts, after a warm-up."""
    with TemporaryDirectory() as folder:
        lab = (str(ROOT / "scripts/netlab"), "2", link, "--", "env", "ARIGNOTE_CONNECT=direct")
        options = ["--hosts=h0:1,h1:1", f"--steps={WARM_UP_STEPS + steps}", f"--out={folder}"]
        options += [f"--set={setting}" for setting in RUN_SETTINGS]
        output_of(*lab, *ARIGNOTE, "train", *arguments, *options)
        events = [event for event in read_events(Path(folder)) if event["event"] == "step"]
    first, *_, last = (event for event in events if event["step"] >= WARM_UP_STEPS)
    return float((last["time"] - first["time"]) / (last["step"] - first["step"]))


@main.command()
def measure() -> None:
    """Print the predicted and the measured step time of each case."""
    table = [["model", "link", "predicted, ms", "measured, ms", "error"]]
    with TemporaryDirectory() as folder:
        text = Path(folder, "text")
        text.write_text(50 * (ROOT / "LICENSE").read_text())
        for model, batch_size, link in CASES:
            data = f"text:{text}" if model == "gpt-nano" else "synthetic:3x32x32,10,train=100000"
            arguments = [model, f"--data={data}", f"--batch-size={batch_size}"]
            arguments += [f"--set={setting}" for setting in SETTINGS]
            predicted = predicted_seconds(arguments, link)
            steps = max(LEAST_STEPS, round(SECONDS / predicted))
            measured = measured_seconds(arguments, link, steps)
            times = (f"{seconds * 1e3:,.0f}" for seconds in (predicted, measured))
            table.append([model, link, *times, f"{predicted / measured - 1:+.0%}"])
    click.echo(markdown_table(table))


@main.command("theano-mpi")
def theano_mpi() -> None:
    """Predict Theano-MPI's 4- and 8-GPU times from its 1- and 2-GPU times; print the errors."""
    errors: dict[int, list[float]] = defaultdict(list)
    choice = (RuleSpec("bsp:overlap=off"), ExchangeSpec("asa"))
    for batch_size, one, (two, exchange), four, eight in THEANO_MPI.values():
        compute = two if exchange else min(two, one / 2)
        steps = IMAGES / (2 * batch_size)
        # Only the time of a vector on the link matters, so we let a byte take a second.
        vector = CodecCosts(0.0, (two + exchange - compute) / steps)
        costs = Costs(parameters=1, compute_seconds=compute / steps, codecs={"fp32": vector})
        for workers, measured in ((4, four), (8, eight)):
            step = predict(costs, Cluster(workers, SwitchPort(1.0, 0.0)), *choice)
            seconds = step.seconds * IMAGES / (workers * batch_size)
            errors[workers].append(seconds / measured - 1)
    table = [["GPUs", "predictions", "median absolute error", "worst error"]]
    for workers, found in errors.items():
        usual, worst = median(map(abs, found)), max(found, key=abs)
        table.append([str(workers), str(len(found)), f"{usual:.1%}", f"{worst:+.0%}"])
    click.echo(markdown_table(table))


if __name__ == "__main__":
    main()
