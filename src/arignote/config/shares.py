"""Shares: the ratio in which the samples of each step are divided among the workers."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.errors import UserError

_LARGEST = 1e9


def parse_ratio(text: str, option: str) -> tuple[float, ...]:
    """Return the numbers of a text such as `2,1`.

    Raises:
        UserError: they are not all positive.
    """
    try:
        numbers = tuple(float(part) for part in text.split(","))
    except ValueError:
        numbers = ()
    if not numbers or not all(1 / _LARGEST <= number <= _LARGEST for number in numbers):
        raise UserError(
            f"{option}: got {text!r}, but expected comma-separated positive numbers, such as 2,1"
        )
    return numbers


def divide(samples: int, ratio: Sequence[float], least: int = 0) -> tuple[int, ...]:
    """Return counts that add up to `samples`, are close to `ratio`, and are at least `least`.

    >>> divide(8, [2, 1]), divide(3, [9, 1, 1], least=1)
    ((5, 3), (1, 1, 1))
    """
    total = math.fsum(ratio)
    exact = [samples * part / total for part in ratio]
    counts = [max(least, math.floor(one)) for one in exact]
    ranks = range(len(ratio))
    while sum(counts) < samples:
        # A tie goes to the larger share, whose worker needs less time for a sample.
        counts[max(ranks, key=lambda rank: (exact[rank] - counts[rank], ratio[rank]))] += 1
    while sum(counts) > samples:
        counts[counts.index(max(counts))] -= 1
    return tuple(counts)


def fastest_counts(samples: int, speeds: Sequence[float]) -> tuple[int, ...]:
    """Return the counts with which the last worker finishes first; each is at least 1.

    >>> fastest_counts(8, [4, 1])
    (7, 1)
    """
    spare = samples - len(speeds)
    total = math.fsum(speeds)
    counts = [max(1, math.floor(spare * speed / total)) for speed in speeds]
    while sum(counts) < samples:
        ends = [(count + 1) / speed for count, speed in zip(counts, speeds, strict=True)]
        counts[ends.index(min(ends))] += 1
    return tuple(counts)


def ratio_text(counts: Sequence[int]) -> str:
    """Return the shares that give these counts, such as `2,1` for 8 and 4."""
    divisor = math.gcd(*counts)
    return ",".join(str(count // divisor) for count in counts)


def shares_option(text: str) -> str:
    """Return how the user of a script sets these shares, which depends on the launcher."""
    if "ARIGNOTE_STARTED" in os.environ:
        return f"--shares {text}"
    return f"{SHARES_VARIABLE}={text}"


def as_likely_cause(option: str, counts: Sequence[int] = ()) -> str:
    """Return the last words of a script that has gone wrong with divided batches."""
    sizes = f"{' + '.join(map(str, counts))} samples" if counts else "different sizes"
    return (
        f"{option} is a likely cause, because it changed the workers' batches to {sizes}. If the "
        "script relies on a fixed batch size, leave out the shares."
    )


@dataclass(frozen=True)
class Shares:
    """One positive number for each worker."""

    ratio: tuple[float, ...]
    option: str
    """How the user has set them, for messages."""

    @classmethod
    def parse(cls, text: str, workers: int, option: str = "") -> Shares:
        """Return the shares of a text such as `2,1`.

        Raises:
            UserError: it does not have a positive number for each worker.
        """
        ratio = parse_ratio(text, "shares")
        option = option or f"--shares {text}"
        if len(ratio) != workers:
            raise UserError(
                f"{option} does not match the number of workers ({workers}). Specify one share "
                "for each worker, in rank order."
            )
        return cls(ratio, option)

    def counts(self, samples: int) -> tuple[int, ...]:
        """Return each worker's part of a full step.

        Raises:
            UserError: a worker would get no sample.
        """
        counts = divide(samples, self.ratio)
        if 0 in counts:
            raise UserError(
                f"{self.option} gives worker {counts.index(0)} none of the {samples} samples in "
                "each global batch. Increase the batch size, or split the batch more evenly."
            )
        return counts

    def describe(self, counts: Sequence[int]) -> str:
        """Return the line with which a run begins."""
        return (
            f"with {self.option}, the workers train on batches of {' + '.join(map(str, counts))} "
            "samples and are weighted by batch size. This requires the loss to be a mean over "
            "the batch."
        )


def counts_like(full: Sequence[int], samples: int) -> tuple[int, ...]:
    """Return each worker's part of a step that may be shorter than a `full` one."""
    # Batch norm needs two samples, so a worker keeps them if an equal part would have them.
    least = min(2, *full, samples // len(full))
    return divide(samples, full, least)


def own_slice(counts: Sequence[int], rank: int) -> slice:
    """Return where the samples of worker `rank` are among those of a step."""
    start = sum(counts[:rank])
    return slice(start, start + counts[rank])
