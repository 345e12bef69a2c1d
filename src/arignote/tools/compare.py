"""Implement `arignote compare`, which trains with several rules, exchanges and worker counts."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import count, product
from pathlib import Path
from statistics import mean, median

from arignote.base.errors import ArignoteError, UserError, failed
from arignote.config.exchange_spec import AUTO
from arignote.config.load import CONFIG_FILE, read_config
from arignote.config.settings import Settings
from arignote.launch_common.placement import place
from arignote.launch_common.slots import fill
from arignote.recorder.phases import PHASES
from arignote.recorder.summary import Summary, markdown_table, metrics_text, read_summary
from arignote.tools.search import require_optuna, search
from arignote.tools.series import one_fork_server, train
from arignote.tools.views.history import read_histories
from arignote.tools.views.report import write_report

DDP, _DDP_RULE = "ddp", "arignote.bench.ddp:DDP"
_NEVER_SECONDS = 1e8
"""The cost added in tuning for runs that miss the target, so they rank last, ordered by metric."""


@dataclass(frozen=True)
class Cell:
    """One configuration to compare, which is trained once per learning rate and seed."""

    workers: int
    rule: str
    exchange: str

    def __str__(self) -> str:
        return f"{self.rule}, {self.exchange}, n = {self.workers}"

    def arguments(self, rate: str) -> list[str]:
        """Return the `arignote train` arguments. An empty `rate` keeps the model's default."""
        rule = _DDP_RULE if self.rule == DDP else self.rule
        chosen = ["--rule", rule, "--exchange", self.exchange, "-n", str(self.workers)]
        return [*chosen, "--lr", rate] if rate else chosen

    def name(self, rate: str, seed: int) -> str:
        """Return the name of the run with this learning rate and seed."""
        parts = (self.rule, self.exchange, f"n{self.workers}", rate and f"lr{rate}", f"seed{seed}")
        return "-".join(filter(None, parts)).replace("/", "_")


@dataclass(frozen=True)
class Result:
    """The results of a finished run, as shown in the comparison table."""

    folder: Path
    summary: Summary
    target: tuple[int, float, float] | None
    """The steps, training seconds and MB sent by worker 0 to reach the target; None if missed."""


def compare(
    arguments: Sequence[str],
    *,
    rules: Sequence[str],
    exchanges: Sequence[str],
    workers: Sequence[int],
    rates: Sequence[str],
    trials: int,
    seeds: int,
    target: float | None,
    out: Path,
    check: Callable[[Sequence[str]], Settings],
) -> None:
    """Train every configuration and print a comparison table, reusing finished runs in `out`.

    Args:
        arguments: the arguments of `arignote train` that all runs share.
        rates: the learning rates to try, or [""] for the model's default. The table shows the best
            rate for each configuration.
        trials: the number of trials for tuning each configuration's learning rate and
            synchronization period, or 0 to skip tuning.
        target: the accuracy to reach, or the loss if the model has no accuracy.
        check: returns the settings for a run's arguments, or raises a UserError if they are bad.

    Raises:
        UserError: no configuration is valid, or `out` has runs with different settings.
        ArignoteError: no run finished.
    """
    cells = [
        Cell(n, rule, exchange)
        for n, rule in product(workers, rules)
        for exchange in ([AUTO] if rule == DDP else exchanges)
    ]

    def check_cell(words: Sequence[str]) -> Settings:
        return check([*arguments, *words])

    settings, reasons = _check(cells, rates, check_cell)
    baseline = _one_machine(settings.values())
    if baseline is not None and baseline not in cells:
        cells.insert(0, baseline)
        settings, reasons = _check(cells, rates, check_cell)
    for cell, reason in reasons.items():
        sys.stdout.write(f"impossible: {cell}: {reason}\n")
    if trials:
        require_optuna()
    for (cell, rate), seed in product(settings, range(seeds)):
        _refuse_others(out / cell.name(rate, seed), settings[cell, rate])
    results: dict[tuple[Cell, str], list[Result]] = {}
    with one_fork_server() as variables:
        runs, chosen = _Runs(arguments, check, out, target, variables), list(settings)
        if trials:
            cells = [cell for cell in cells if cell not in reasons]
            chosen = [runs.tune(c, [settings[c, rate] for rate in rates], trials) for c in cells]
        # Loop over seeds first, so that an interrupted comparison covers every configuration.
        for seed, (cell, rate) in product(range(seeds), dict.fromkeys(chosen)):
            if result := runs.result(cell, rate, seed):
                results.setdefault((cell, rate), []).append(result)
    if not results:
        raise failed("none of the runs finished")
    _print_table(results, seeds, target, baseline, with_rate=len(rates) > 1 or trials > 0)
    if trials:
        sys.stdout.write(f"each row shows the best of {trials} trials with seed 0\n")
    elif len(rates) > 1:
        budget = f"{len(rates)} learning rates, after {len(rates) * seeds} runs"
        sys.stdout.write(f"each row shows the best of {budget}\n")
    folders = [result.folder for found in results.values() for result in found]
    write_report(folders, out / "report.html")
    sys.stdout.write(f"report {out / 'report.html'}\n")


@dataclass(frozen=True)
class _Runs:
    """Runs the training jobs of a comparison. See `compare` for the meaning of the fields."""

    arguments: Sequence[str]
    check: Callable[[Sequence[str]], Settings]
    out: Path
    target: float | None
    variables: dict[str, str]

    def result(self, cell: Cell, rate: str, seed: int) -> Result | None:
        """Train one run unless it already finished, and return its result (None on failure)."""
        folder = self.out / cell.name(rate, seed)
        words = [*self.arguments, *cell.arguments(rate)]
        if (folder / CONFIG_FILE).is_file():
            _refuse_others(folder, self.check(words))
        sys.stdout.write(f"{folder.name}: ")
        sys.stdout.flush()
        try:
            summary = read_summary(folder)
            if summary is None or summary.status != "finished":
                words += ["--seed", str(seed), "--auto-resume"]
                summary = train(words, folder, self.variables)
        except ArignoteError as error:
            sys.stdout.write(f"failed: {error}\n")
            return None
        sys.stdout.write(f"{metrics_text(summary.metrics)}\n")
        reached = None if self.target is None else _reached(folder, summary, self.target)
        return Result(folder, summary, reached)

    def tune(self, cell: Cell, settings: Sequence[Settings], trials: int) -> tuple[Cell, str]:
        """Tune the learning rate and sync period, and return the best configuration and rate."""
        numbers = count(1)

        def with_rule(rule: str) -> Cell:
            return cell if cell.rule == DDP else replace(cell, rule=rule)

        def cost(rule: str, rate: str) -> float:
            sys.stdout.write(f"trial {next(numbers)} of {trials}, ")
            result = self.result(with_rule(rule), rate, seed=0)
            if result is None:
                return math.inf
            if result.target is not None:
                # Compare seconds, because the shortest period would always need the fewest steps.
                return result.target[1]
            name, sign = _metric(result.summary)
            return _NEVER_SECONDS - sign * result.summary.metrics.get(name, math.inf)

        rates = [each.optimizer.learning_rate for each in settings]
        rule, rate = search(settings[0].run.rule, rates, trials, cost)
        return with_rule(rule), rate


def _check(
    cells: Sequence[Cell], rates: Sequence[str], check: Callable[[Sequence[str]], Settings]
) -> tuple[dict[tuple[Cell, str], Settings], dict[Cell, str]]:
    """Validate each configuration, and return the valid settings and the reasons for any skips.

    Raises:
        UserError: no configuration is valid.
    """
    settings: dict[tuple[Cell, str], Settings] = {}
    reasons: dict[Cell, str] = {}
    equal: dict[tuple[int, str, str], Cell] = {}
    for cell in cells:
        try:
            found = {(cell, rate): check(cell.arguments(rate)) for rate in rates}
        except UserError as error:
            reasons[cell] = str(error)
            continue
        run = found[cell, rates[0]].run
        sent = run.exchange.name if run.rule.type.averages else run.exchange.codec
        other = equal.setdefault((cell.workers, cell.rule, sent), cell)
        if other is cell:
            settings |= found
        else:
            reasons[cell] = f"equivalent to the run with {other.exchange}"
    if not settings:
        raise UserError(next(iter(reasons.values())))
    return settings, reasons


def _one_machine(settings: Iterable[Settings]) -> Cell | None:
    """Return a single-host baseline configuration, or None if no run uses multiple hosts."""
    placements = (place(each.launch) for each in settings)
    hosts = max((fill(each.hosts, each.workers) for each in placements), key=len)
    return Cell(hosts[0].slots, "bsp", AUTO) if len(hosts) > 1 else None


def _refuse_others(folder: Path, settings: Settings) -> None:
    """Raise a UserError if `folder` already contains a run with different settings."""
    if not (folder / CONFIG_FILE).is_file():
        return
    saved, wanted = read_config(folder), settings.model_dump(exclude_none=True)
    for section, keys in wanted.items():
        for key, value in keys.items():
            # The directory name already encodes the seed and worker count, and hosts may change.
            if section != "launch" and key != "seed" and saved.get(section, {}).get(key) != value:
                raise UserError(
                    f"{folder} already contains a run with a different value of {section}.{key}. "
                    "Pass a different directory to --out."
                )


def _metric(summary: Summary) -> tuple[str, int]:
    """Return the name of the metric to compare and its sign: 1 if higher is better, else -1."""
    return ("accuracy", 1) if "accuracy" in summary.metrics else ("loss", -1)


def _reached(folder: Path, summary: Summary, target: float) -> tuple[int, float, float] | None:
    """Return the steps, seconds and MB sent until a run reached the `target` accuracy or loss.

    Return None if the run never reached the target.
    """
    (history,), (name, sign) = read_histories([folder]), _metric(summary)
    for event in history.validations:
        if event.get(name) is not None and sign * event[name] >= sign * target:
            epochs = [epoch for epoch in history.epochs if epoch["step"] <= event["step"]]
            seconds = sum(history.epochs.totals(e).get(p, 0.0) for e in epochs for p in PHASES)
            return event["step"], seconds, event["sent"] / 1e6
    return None


def _print_table(
    results: dict[tuple[Cell, str], list[Result]],
    seeds: int,
    target: float | None,
    baseline: Cell | None,
    *,
    with_rate: bool,
) -> None:
    """Print a Markdown table with one row per configuration, at its best learning rate.

    Args:
        baseline: the single-host configuration against which speedups are computed.
    """
    name, sign = _metric(next(iter(results.values()))[0].summary)

    def quality(rate_results: tuple[str, list[Result]]) -> tuple[float, ...]:
        found = rate_results[1]
        # Compare steps, because seconds would choose at random between equally good rates.
        steps = [result.target[0] for result in found if result.target]
        values = [sign * result.summary.metrics.get(name, 0.0) for result in found]
        return len(found), len(steps), -mean(steps or [0]), mean(values)

    chosen = {}
    for cell in dict.fromkeys(cell for cell, _ in results):
        own = [(rate, found) for (other, rate), found in results.items() if other == cell]
        chosen[cell] = max(own, key=quality)
    speeds = {
        cell: median(result.summary.images_per_second for result in best)
        for cell, (_, best) in chosen.items()
    }
    # The baseline may have failed, and a model that loads its own data may not count samples.
    one_machine = 0.0 if baseline is None else speeds.get(baseline, 0.0)
    rows = [["rule", "exchange", "n", name, "samples/s"]]
    if one_machine:
        rows[0].append("speedup vs. one machine")
    if target is not None:
        rows[0] += [f"seconds to {target:g}", f"MB to {target:g}"]
    if with_rate:
        rows[0].append("learning rate")
    for cell, (rate, best) in chosen.items():
        values = [r.summary.metrics[name] for r in best if name in r.summary.metrics]
        form = "{:.2%}" if name == "accuracy" else "{:.4g}"
        row = [cell.rule, best[0].summary.exchange, str(cell.workers)]
        row += [_spread(values, form, seeds), f"{speeds[cell]:,.0f}"]
        if one_machine:
            row.append("one machine" if cell == baseline else f"{speeds[cell] / one_machine:.2f}")
        if target is not None:
            reached = [result.target[1:] for result in best if result.target]
            row += [_spread(values, "{:.3g}", seeds) for values in zip(*reached, strict=True)]
            row += [] if reached else ["never", "never"]
        rows.append([*row, rate] if with_rate else row)
    sys.stdout.write(f"{markdown_table(rows)}\n")


def _spread(values: Sequence[float], form: str, seeds: int) -> str:
    """Format the median and range of `values`, with a note if some seeds have no result."""
    if not values:
        return "-"
    text, low, high = (form.format(pick(values)) for pick in (median, min, max))
    text += f" ({low} to {high})" if low != high else ""
    return text if len(values) == seeds else f"{text}, {len(values)} of {seeds} seeds"
