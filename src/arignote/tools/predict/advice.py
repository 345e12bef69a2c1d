"""Predict step times for a grid of configurations, and recommend one, for `arignote predict`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import groupby, product
from typing import Any

from arignote.base.errors import UserError
from arignote.config.exchange_spec import AUTO, ExchangeSpec
from arignote.config.registry import CODECS, RULES
from arignote.config.rule_spec import RuleSpec
from arignote.config.settings import Settings
from arignote.config.shares import fastest_counts, ratio_text
from arignote.recorder.summary import markdown_table
from arignote.tools.predict.formulas import (
    Cluster,
    Costs,
    Step,
    can_shard,
    codec_of,
    is_trickle,
    predict,
    require_formula,
)

ERROR = 0.25
"""The relative error margin of a prediction; see docs/predict.md."""
_MOST_MEASURED = 4
_TIE = 0.02
"""Configurations within this fraction of the fastest step time count as equally fast."""
_NOT_BY_DEFAULT = ("swap", "two-level", "post-local")
"""Rules that are skipped by default: `swap` averages nothing, `two-level` needs options, and
`post-local` changes its period.
"""


@dataclass(frozen=True)
class Candidate:
    """A candidate configuration: a synchronization rule and an exchange (all-reduce and codec)."""

    rule: RuleSpec
    exchange: ExchangeSpec

    def __str__(self) -> str:
        return f"{self.rule}, {self.exchange}"


PLAIN = Candidate(RuleSpec("bsp"), ExchangeSpec(AUTO))


@dataclass(frozen=True)
class Prediction:
    """The predicted step time and scaling efficiency of one configuration on one cluster."""

    choice: Candidate
    workers: int
    step: Step
    efficiency: float
    """The step time of a single worker, divided by the time of this step."""
    compression: float
    """The compression ratio: the size of the vector in float32, divided by its encoded size."""
    one_machine: Prediction | None = None
    """The single-host baseline with plain averaging, or None if the cluster has only one host."""

    @property
    def over_one_machine(self) -> float | None:
        """The throughput relative to a single machine, or None if the cluster has only one host."""
        alone = self.one_machine
        if alone is None:
            return None
        return self.workers * self.efficiency / (alone.workers * alone.efficiency)

    @property
    def distance_from_plain(self) -> tuple[float, ...]:
        """A sort key that ranks configurations by how much they deviate from synchronous SGD."""
        rule = self.choice.rule
        late = getattr(rule.options, "delay", 0)
        return rule.options.steps_apart, rule.name != "bsp", late, self.compression


def choices_of(
    rules: Sequence[str] | None,
    exchanges: Sequence[str] | None,
    largest: Cluster,
    settings: Settings,
) -> tuple[list[Candidate], list[str]]:
    """Return the valid rule and exchange combinations, and the reasons why others were skipped.

    The first combination is always plain gradient averaging.

    Args:
        rules, exchanges: the names to consider, or None for all.

    Raises:
        UserError: a rule or an exchange is unknown, or is for GPUs.
    """
    named = bool(rules)
    route = "hier" if largest.hosts > 1 and largest.per_host > 1 else "asa"
    if not rules:
        rules = [entry.name for entry in RULES if entry.name not in _NOT_BY_DEFAULT]
        rules += ["bsp:delay=1", *(["bsp/trickle", "bsp/diloco"] if route == "hier" else [])]
    all_exchanges = [AUTO, *(f"{route}:{entry.name}" for entry in CODECS if entry.name != "fp32")]
    found, impossible = [PLAIN], {}
    grid = product(map(RuleSpec, rules), map(ExchangeSpec, exchanges or all_exchanges))
    for rule, exchange in grid:
        carries, choice = rule.options.carries, Candidate(rule, exchange)
        require_formula(rule)
        exchange.check()
        try:
            exchange.check(hosts=largest.hosts)
            run = settings.run.model_copy(update={"exchange": exchange})
            rule.options.check(settings.model_copy(update={"run": run}))
            if getattr(rule.options, "sharded", "") == "on" and not can_shard(exchange, largest):
                raise UserError("sharded=on requires the exchange shm:fp32 or asa:fp32")
            exchange.check_rule(str(rule), carries)
            found.append(choice)
        except UserError as error:
            impossible[choice] = f"{choice}: {error}"
    # Do not report default combinations that are merely incompatible with the user's selection.
    lines = [
        line
        for choice, line in impossible.items()
        if (named and exchanges)
        or (named and all(other.rule != choice.rule for other in found))
        or (choice.rule == PLAIN.rule)
    ]
    return list(dict.fromkeys(found)), lines


def predictions(costs: Costs, cluster: Cluster, choices: Sequence[Candidate]) -> list[Prediction]:
    """Return a step time prediction for each configuration whose codec was measured."""
    alone, found = costs.compute_seconds + costs.local_update_seconds, []
    one_machine = None
    if cluster.hosts > 1:
        one_host = replace(cluster, workers=cluster.local, straggler=1.0, paces=())
        (one_machine,) = predictions(costs, one_host, [PLAIN])
    for choice in choices:
        if codec := costs.codecs.get(codec_of(choice.exchange)):
            step = predict(costs, cluster, choice.rule, choice.exchange)
            efficiency, compression = alone / step.seconds, 4 * costs.parameters / codec.wire_bytes
            found.append(
                Prediction(choice, cluster.workers, step, efficiency, compression, one_machine)
            )
    return found


def with_shares(
    costs: Costs, cluster: Cluster, choices: Sequence[Candidate], batch_size: int
) -> tuple[str, list[Prediction]]:
    """Return the best batch split for uneven worker speeds, and the predictions with that split.

    Only synchronous rules are included.
    """
    counts = fastest_counts(batch_size * cluster.workers, [1 / pace for pace in cluster.paces])
    paces = (pace * count / batch_size for pace, count in zip(cluster.paces, counts, strict=True))
    synchronous = [choice for choice in choices if not choice.rule.options.asynchronous]
    return ratio_text(counts), predictions(costs, replace(cluster, paces=tuple(paces)), synchronous)


def best(rows: Sequence[Prediction]) -> Prediction:
    """Return the fastest configuration, breaking near ties in favor of plain synchronous SGD.

    Rules that the network cannot keep up with are excluded, because they only appear to be fast.
    """
    sound = [row for row in rows if not row.step.limit]
    fastest = min(row.step.seconds for row in sound)
    close = [row for row in sound if row.step.seconds <= (1 + _TIE) * fastest]
    return min(close, key=lambda row: row.distance_from_plain)


def as_json(rows: Sequence[Prediction]) -> list[dict[str, Any]]:
    """Return the predictions as JSON-serializable dicts, with times in seconds."""
    chosen = [best(group) for group in _by_workers(rows)]
    return [
        {
            "rule": str(row.choice.rule),
            "exchange": str(row.choice.exchange),
            "workers": row.workers,
            "seconds": row.step.seconds,
            **asdict(row.step),
            "efficiency": row.efficiency,
            "over_one_machine": row.over_one_machine,
            "best": row in chosen,
        }
        for row in rows
    ]


def as_text(rows: Sequence[Prediction], batch_size: int) -> Iterator[str]:
    """Yield the paragraphs of the text report: a table of predictions and a recommendation."""
    groups = _by_workers(rows)
    if len(groups) == 1:
        yield _by_phase(rows, batch_size)
    else:
        table = [["n", "plain averaging", "best with bsp", "", "best of all", ""]]
        for group in groups:
            table.append([str(group[0].workers), _brief(group[0])])
            for row in (best([row for row in group if row.choice.rule == PLAIN.rule]), best(group)):
                table[-1] += [str(row.choice), _brief(row)]
        yield markdown_table(table)
        yield (
            "Each cell shows the step time, the scaling efficiency and, for multiple hosts, the "
            "speedup over one machine. Pass a single value to -n to see every option with a "
            "breakdown by phase."
        )
    yield _verdict(groups[-1])
    if rows[-1].one_machine is not None:
        yield _against_one_machine(groups[-1])
    if rows[-1].workers > _MOST_MEASURED:
        yield (
            f"The error margin (±) was measured with up to {_MOST_MEASURED} workers, and may be "
            "larger with more workers."
        )


def _by_phase(rows: Sequence[Prediction], batch_size: int) -> str:
    """Return a table of each configuration's time per phase, sorted by throughput."""
    alone = rows[0].one_machine
    heads = ["rule, exchange", "period", "step", "calc", "comm", "sync", "samples/s", "efficiency"]
    table = [[*heads, ""] if alone is None else [*heads, "speedup vs. one machine", ""]]
    shown = rows if alone is None else [*rows, alone]
    for row in sorted(shown, key=lambda row: row.step.seconds / row.workers):
        step = row.step
        times = map(milliseconds, (step.seconds, step.calc, step.comm, step.sync))
        rate = f"{row.workers * batch_size / step.seconds:,.0f}"
        what = str(row.choice), f"{row.choice.rule.options.steps_apart:g}"
        speeds = [rate, f"{row.efficiency:.0%}"]
        if alone is not None:
            speeds.append(_times(row.over_one_machine or 1.0))
        note = "plain averaging" if row.choice == PLAIN else step.limit
        table.append([*what, *times, *speeds, "one machine" if row is alone else note])
    return markdown_table(table)


def _against_one_machine(rows: Sequence[Prediction]) -> str:
    """Describe the speedup over one machine for plain averaging, `trickle` and the best option."""
    plain, chosen = rows[0], best(rows)
    trickling = [row for row in rows if is_trickle(row.choice.rule) and not row.step.limit]
    shown = [plain, *sorted(trickling, key=lambda row: row.step.seconds)[:1], chosen]
    speeds = {_name(row.choice): row.over_one_machine or 0.0 for row in shown}
    parts = [f"{_times(speed)} with {name}" for name, speed in speeds.items()]
    text = f"The predicted speedup over one machine is {', '.join(parts)}."
    return text if max(speeds.values()) > 1 else f"{text} A single machine is faster."


def _name(choice: Candidate) -> str:
    if choice == PLAIN:
        return "plain averaging"
    return str(choice.rule) if choice.exchange.is_auto else f"{choice.rule} and {choice.exchange}"


def _verdict(rows: Sequence[Prediction]) -> str:
    plain, chosen = rows[0], best(rows)
    gain = plain.step.seconds / chosen.step.seconds
    if gain <= 1 + ERROR:
        rest = (
            ""
            if chosen is plain
            else (
                f" {chosen.choice} is slightly faster, but the difference is within the margin of "
                "error."
            )
        )
        return (
            f"n = {plain.workers}: plain averaging is the best option, at "
            f"{_with_error(plain)}.{rest}"
        )
    rule, exchange = chosen.choice.rule, chosen.choice.exchange
    return (
        f"n = {plain.workers}: try --rule {rule} --exchange {exchange}. It should take "
        f"{_with_error(chosen)}, which is {gain:.1f} times as fast as plain averaging.\nThis "
        "prediction only covers speed. Other rules, lossy codecs and more workers may need more "
        "samples to reach the same accuracy, which you can measure with `arignote compare`."
    )


def _by_workers(rows: Sequence[Prediction]) -> list[list[Prediction]]:
    """Group the rows by their number of workers. Each group begins with plain averaging."""
    return [list(group) for _, group in groupby(rows, lambda row: row.workers)]


def _brief(row: Prediction) -> str:
    text, speed = f"{milliseconds(row.step.seconds)}, {row.efficiency:.0%}", row.over_one_machine
    return text if speed is None else f"{text}, {_times(speed)}"


def _times(factor: float) -> str:
    return f"{factor:.2f}x" if factor < 10 else f"{factor:,.0f}x"


def _with_error(row: Prediction) -> str:
    return f"{milliseconds(row.step.seconds)} ± {milliseconds(ERROR * row.step.seconds)} per step"


def milliseconds(seconds: float) -> str:
    """Format a time, such as `0.42 ms` or `1,204 ms`."""
    return f"{seconds * 1e3:,.{0 if seconds >= 0.01 or not seconds else 2}f} ms"
