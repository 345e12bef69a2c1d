"""Turn the GPU benchmark's results into Markdown tables."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator

import numpy as np

from arignote.recorder.summary import markdown_table
from one_gpu import plan
from one_gpu.plan import Result

type Results = dict[str, Result]
type Row = list[str]

MISSING = "not measured"
TASKS = {
    "gpt2": "GPT-2",
    plan.FIXED: "GPT-2, cannot switch",
    "resnet50": "ResNet-50",
    "bert": "BERT-base",
    "qwen": "Qwen 1.5B",
    "qwen-lora": "Qwen 1.5B, LoRA",
    "alexnet": "AlexNet",
    "googlenet": "GoogLeNet",
}
PEERS = {
    "ddp": "DDP",
    "fp16": "fp16 hook",
    "powersgd:4": "PowerSGD, rank 4",
    "powersgd:16": "PowerSGD, rank 16",
}


def _step_ms(results: Results, *words: str) -> float:
    """Return the step time of a job of the part `speed`, or NaN if it has no result."""
    return results.get("/".join(["speed", *words]), {}).get("step_ms", math.nan)


def _peer_ms(results: Results, task: str, rate: str, peer: str) -> float:
    """Return a peer's step time with its faster backend."""
    times = (_step_ms(results, task, rate, peer, backend) for backend in plan.BACKENDS)
    return min((one for one in times if not math.isnan(one)), default=math.nan)


def _apart_ms(results: Results, task: str) -> float:
    """Return the step time of two workers that do not communicate."""
    return _step_ms(results, _model_of(task), plan.RATES[-1], plan.NONE, "gloo")


def _model_of(task: str) -> str:
    return "gpt2" if task == plan.FIXED else task


def _number(value: float, form: str) -> str:
    return MISSING if math.isnan(value) else format(value, form)


def _bandwidth(rate: str) -> str:
    return rate.replace("gbit", " Gbit/s")


def _final_rule(result: Result) -> str:
    """Return the last rule that Arignote has announced in a run."""
    rules = re.findall(r"\[((?:qsgd|trickle)[^]]*)\]", " ".join(result.get("messages", ())))
    return f"`{rules[-1]}`" if rules else ""


def speed(results: Results) -> Iterator[Row]:
    """Yield the efficiency and the step time of `auto` and of its peers."""
    yield ["job", "bandwidth", "Arignote", *PEERS.values()]
    for task in plan.STEPS:
        for rate in plan.RATES:
            times = [_step_ms(results, task, rate, plan.AUTO)]
            times += [_peer_ms(results, _model_of(task), rate, peer) for peer in PEERS]
            apart = _apart_ms(results, task)
            cells = [MISSING if math.isnan(ms) else f"{apart / ms:.2f} ({ms:,.0f})" for ms in times]
            yield [TASKS[task], _bandwidth(rate), *cells]


def details(results: Results) -> Iterator[Row]:
    """Yield what `auto` chose, and its efficiency if worker 0 has the GPU to itself."""
    baselines = "one worker (ms)", "two workers, no communication (ms)"
    light = "efficiency with a light second worker"
    yield ["job", "bandwidth", *baselines, "final rule", "MB sent per step", light]
    for task in plan.STEPS:
        alone = _step_ms(results, _model_of(task), plan.ONE)
        for rate in plan.RATES:
            result = results.get(f"speed/{task}/{rate}/{plan.AUTO}", {})
            yield [
                TASKS[task],
                _bandwidth(rate),
                _number(alone, ".1f"),
                _number(_apart_ms(results, task), ".1f"),
                _final_rule(result),
                _number(result.get("sent_mb", math.nan), ".1f"),
                _number(alone / _step_ms(results, task, rate, plan.AUTO, "light"), ".2f"),
            ]


def steps_needed(results: Results, loss: float) -> float:
    """Return the steps that a method needs for one machine's final loss, given its own final loss.

    One machine reaches the method's loss in a shorter run, whose length is interpolated. We assume
    that the ratio of the two lengths also holds for a longer run. A loss outside the range of one
    machine's runs counts as the nearest loss within that range.
    """
    lengths = plan.LOSS_STEPS, *sorted(plan.SHORTER_STEPS, reverse=True)
    losses = [results[f"loss/gpt2/one/steps={steps}"]["validation_loss"] for steps in lengths]
    return plan.LOSS_STEPS**2 / math.exp(np.interp(loss, losses, np.log(lengths)))


def loss(results: Results) -> Iterator[Row]:
    """Yield GPT-2's validation losses, and the time that each method needs for the same loss."""
    yield ["method", "bandwidth", "validation loss", "steps needed", "step (ms)", "time (s)"]
    reference = results[f"loss/gpt2/one/steps={plan.LOSS_STEPS}"]
    shortest = results[f"loss/gpt2/one/steps={min(plan.SHORTER_STEPS)}"]

    def row(name: str, rate: str, result: Result | None, step_ms: float) -> Iterator[Row]:
        if result is not None and not math.isnan(step_ms):
            steps = steps_needed(results, result["validation_loss"])
            figures = f"{steps:,.0f}", f"{step_ms:,.0f}", f"{steps * step_ms / 1e3:,.0f}"
            if result["validation_loss"] > shortest["validation_loss"]:
                figures = f"more than {figures[0]}", figures[1], f"more than {figures[2]}"
            yield [name, _bandwidth(rate), f"{result['validation_loss']:.3f}", *figures]

    for rate in plan.RATES:
        for task, name in ("gpt2", "Arignote"), (plan.FIXED, "Arignote, cannot switch"):
            result = results.get(f"loss/{task}/{rate}/{plan.AUTO}/steps={plan.LOSS_STEPS}")
            yield from row(name, rate, result, result["step_ms"] if result else math.nan)
        for peer, name in PEERS.items():
            own = results.get(f"loss/gpt2/100gbit/{peer}/nccl/steps={plan.LOSS_STEPS}")
            result = own if peer.startswith("powersgd") else reference
            yield from row(name, rate, result, _peer_ms(results, "gpt2", rate, peer))


def paper(results: Results) -> Iterator[Row]:
    """Yield the engine's throughput, and the time of each phase of a step."""
    phases = "computation (ms)", "exchange (ms)", "waiting (ms)"
    yield ["model", "method", "workers", "images/s", "relative to the plain loop", *phases]
    for task, batch in plan.BATCHES.items():
        plain = 1e3 * batch / results[f"paper/{task}/{plan.PLAIN}"]["step_ms"]
        yield [TASKS[task], "plain PyTorch loop", "1", f"{plain:,.0f}", "1.00", "", "", ""]
        for method in plan.ONE, *plan.EXCHANGES, "easgd":
            result = results[f"paper/{task}/{method}"]
            name = {plan.ONE: "BSP", "easgd": "EASGD"}.get(method, f"BSP with `{method}`")
            rate, ms = result["images_per_second"], result["phases_ms"]
            times = (f"{one:.1f}" for one in (ms["calc"], ms["comm"], ms["sync"] + ms["wait"]))
            workers = "1" if method == plan.ONE else "2"
            yield [TASKS[task], name, workers, f"{rate:,.0f}", f"{rate / plain:.2f}", *times]


TABLES: dict[str, Callable[[Results], Iterator[Row]]] = {
    table.__name__: table for table in (speed, details, loss, paper)
}


def table(name: str, results: Results) -> str:
    """Return one of `TABLES` in Markdown."""
    return markdown_table(list(TABLES[name](results)))
