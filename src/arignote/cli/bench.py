"""`arignote bench`: exchanges, training steps and data loaders compared with others."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterable
from contextlib import redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, TypeVar

import click

from arignote.cli.options import given_layers, placement_options
from arignote.cli.prepare import prepare

if TYPE_CHECKING:
    from arignote.config.settings import Settings

F = TypeVar("F", bound=Callable[..., Any])
_STORED_SIZE = 256
_SECONDS = click.FloatRange(0, min_open=True)


class NameList(click.ParamType[Any]):
    """Names or numbers separated by commas; `k=0.01` after a comma belongs to the name before."""

    name = "list"

    def __init__(self, choices: Iterable[str] = (), *, numbers: bool = False) -> None:
        self._choices, self._numbers = tuple(choices), numbers

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """A list of strings or integers; `none` is an empty one."""
        if not isinstance(value, str):
            return value
        parts = [] if value == "none" else re.split(r",(?!\w+=)", value.replace(" ", ""))
        for part in parts:
            if self._numbers and not (part.isdecimal() and int(part)):
                self.fail(f"got {part!r}, expected whole numbers above 0, such as 1000,25000000")
            if self._choices and part not in self._choices:
                self.fail(f"got {part!r}, expected some of {', '.join(self._choices)}, or none")
        return [int(part) for part in parts] if self._numbers else parts


def _report_options(seconds: float) -> Callable[[F], F]:
    def add(command: F) -> F:
        command = click.option("--json", "as_json", is_flag=True, help="Print JSON.")(command)
        help_text = "How long to measure each group of rows."
        return click.option("--seconds", type=_SECONDS, default=seconds, help=help_text)(command)

    return add


@click.group(short_help="Time exchanges, steps and loaders against others.")
def bench() -> None:
    """Time our exchanges, training steps and data loaders against those of others."""


@bench.command(context_settings={"show_default": True})
@placement_options
@click.option(
    "--elements",
    type=NameList(numbers=True),
    default="1000,100000,10000000",
    metavar="N,...",
    help="Sizes of the vector (float32).",
)
@click.option(
    "--exchanges",
    type=NameList(),
    metavar="A,B,...",
    help="As in --exchange.  [default: all lossless ones]",
)
@click.option(
    "--vs", type=NameList(["mpi", "gloo"]), default="mpi,gloo", metavar="PEER,...", help="Peers."
)
@_report_options(10.0)
def exchange(**given: Any) -> int:
    """Average vectors of several sizes by our exchanges, by MPI and by gloo."""
    from arignote.config.exchange_spec import ExchangeSpec
    from arignote.errors import UserError
    from arignote.launch.placement import place

    settings = bench_settings(given, {}, {})
    if settings.launch.workers < 2:
        raise UserError("one worker has nothing to exchange: use -n 2 or more")
    hosts = max(1, len(place(settings.launch).hosts))
    if given["exchanges"] is None:
        given["exchanges"] = ["allreduce", "asa", "shm" if hosts == 1 else "hier"]
    for name in given["exchanges"]:
        ExchangeSpec(name).check(hosts=hosts)
    return _run("exchange", settings, given)


@bench.command(context_settings={"show_default": True})
@placement_options
@click.option("--model", default="mlp-56m", help="As in `arignote train`.")
@click.option("--data", metavar="SPEC", help="As in `arignote train`.")
@click.option("--rule", metavar="RULE[:K=V,...]", help="When our workers exchange.")
@click.option("--exchange", metavar="auto|ROUTE[:CODEC]", help="How.")
@click.option("--batch-size", type=int, metavar="PER_WORKER", help="Samples a worker a step.")
@click.option("--vs", type=NameList(["ddp"]), default="ddp", metavar="PEER", help="Peers.")
@_report_options(20.0)
def step(**given: Any) -> int:
    """Time training steps: ours, DistributedDataParallel's, and those of one worker alone."""
    from arignote.config.model_source import find_model
    from arignote.errors import UserError
    from arignote.launch.train import check

    named = {f"run.{key}": given[key] for key in ("model", "data", "rule", "exchange")}
    named["train.batch_size"] = given["batch_size"]
    settings = bench_settings(given, find_model(given["model"]).defaults, named)
    check(settings)
    if settings.train.precision not in ("auto", "fp32"):
        raise UserError(
            f"train.precision: got {settings.train.precision}, but bench step compares fp32 only"
        )
    return _run("step", settings, given)


@bench.command(context_settings={"show_default": True})
@click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False),
    metavar="DIR",
    help="Images in DIR/train/CLASS and DIR/val/CLASS.  [default: made-up images]",
)
@click.option("--images", type=click.IntRange(8), default=512, help="How many to make up.")
@click.option("--size", type=click.IntRange(8, _STORED_SIZE - 1), default=224, help="In pixels.")
@click.option("--loaders", type=click.IntRange(1), default=2, help="Processes that load.")
@click.option("--batch-size", type=click.IntRange(1), default=128, help="Samples of a batch.")
@_report_options(30.0)
@click.pass_context
def loader(context: click.Context, /, **given: Any) -> int:
    """Load images from prepared arrays and from JPEG files, beside torch's DataLoader.

    Shards and made-up images lie in a temporary folder (see TMPDIR).
    """
    from arignote.config.load import resolve

    with TemporaryDirectory(prefix="arignote-") as folder:
        images, prepared = given["data"] or f"{folder}/images", f"{folder}/prepared"
        if given["data"] is None:
            _make_images(Path(images), given["images"])
        with redirect_stdout(io.StringIO()):
            context.invoke(prepare, src=images, out=prepared, size=_STORED_SIZE)
        settings = resolve([("", {"launch": {"workers": 1}})])
        return _run("loader", settings, {**given, "images": images, "prepared": prepared})


def bench_settings(
    given: dict[str, Any], defaults: dict[str, Any], named: dict[str, Any]
) -> Settings:
    """The settings by the model's `defaults`, --config, --set and the options in `named`."""
    from arignote.config.load import nest, resolve

    lowest = [("", {"launch": {"workers": 2}}), ("the model", nest(defaults, ""))]
    return resolve([*lowest, *given_layers(given, named)])


def _run(name: str, settings: Settings, given: dict[str, Any]) -> int:
    """Start the workers of a benchmark; the first one prints the report."""
    from arignote.launch.script import prepare_bench, run_script

    launched = prepare_bench(name, settings, given)
    if given.get("dry_run"):
        click.echo(launched.shell())
        return 0
    return run_script(settings.launch, launched)


def _make_images(folder: Path, count: int) -> None:
    """Write JPEG files of ImageNet's usual size: smooth colors with some noise."""
    import numpy as np
    from PIL import Image

    random = np.random.default_rng(0)
    for number in range(count + 1):
        coarse = random.integers(0, 256, (16, 16, 3), dtype=np.uint8)
        smooth = Image.fromarray(coarse).resize((500, 375), Image.Resampling.BICUBIC)
        pixels = np.asarray(smooth, np.float32) + random.normal(0, 18, (375, 500, 3))
        split = "val" if number == count else "train"
        path = folder / split / f"class{number % 8}" / f"{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(path, quality=90)
