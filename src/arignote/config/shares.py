"""Split each global batch unevenly across the workers, in the ratio that `--shares` sets."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.errors import UserError

_LARGEST = 1e9


def parse_ratio(text: str, option: str) -> tuple[float, ...]:
    """Parse a comma-separated ratio such as `2,1` into a tuple of numbers.

    Raises:
        UserError: the text is not a list of positive numbers.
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
    """Split `samples` into integer counts according to `ratio`, with a minimum of `least` each.

    >>> divide(8, [2, 1]), divide(3, [9, 1, 1], least=1)
    ((5, 3), (1, 1, 1))
    """
    total = math.fsum(ratio)
    exact = [samples * part / total for part in ratio]
    counts = [max(least, math.floor(one)) for one in exact]
    ranks = range(len(ratio))
    while sum(counts) < samples:
        # Break ties in favor of the larger share, whose worker needs less time per sample.
        counts[max(ranks, key=lambda rank: (exact[rank] - counts[rank], ratio[rank]))] += 1
    while sum(counts) > samples:
        counts[counts.index(max(counts))] -= 1
    return tuple(counts)


def fastest_counts(samples: int, speeds: Sequence[float]) -> tuple[int, ...]:
    """Split `samples` across workers with the given speeds so that the step finishes soonest.

    Every worker gets at least one sample.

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
    """Format batch sizes as a reduced ratio, such as `2,1` for 8 and 4."""
    divisor = math.gcd(*counts)
    return ",".join(str(count // divisor) for count in counts)


def shares_option(text: str) -> str:
    """Format `text` as a `--shares` flag or an environment variable, depending on the launcher."""
    if "ARIGNOTE_STARTED" in os.environ:
        return f"--shares {text}"
    return f"{SHARES_VARIABLE}={text}"


def as_likely_cause(option: str, counts: Sequence[int] = ()) -> str:
    """Return a hint that uneven batch sizes may have caused a script's failure."""
    sizes = f"{' + '.join(map(str, counts))} samples" if counts else "different sizes"
    return (
        f"{option} is a likely cause, because it changed the workers' batches to {sizes}. If the "
        "script relies on a fixed batch size, leave out the shares."
    )


@dataclass(frozen=True)
class Shares:
    """The ratio in which each global batch is split, as one positive number per worker."""

    ratio: tuple[float, ...]
    option: str
    """The flag or environment variable that set the ratio, for messages."""

    @classmethod
    def parse(cls, text: str, workers: int, option: str = "") -> Shares:
        """Parse a ratio such as `2,1`, and check that it has one number per worker.

        Raises:
            UserError: `text` does not contain exactly one positive number per worker.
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
        """Return each worker's batch size for a global batch of `samples` samples.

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
        """Return the startup message that reports each worker's batch size."""
        return (
            f"with {self.option}, the workers train on batches of {' + '.join(map(str, counts))} "
            "samples and are weighted by batch size. This requires the loss to be a mean over "
            "the batch."
        )


def counts_like(full: Sequence[int], samples: int) -> tuple[int, ...]:
    """Split a possibly incomplete global batch in proportion to the batch sizes in `full`."""
    # Batch norm needs two samples, so each worker gets two if an even split would allow it.
    least = min(2, *full, samples // len(full))
    return divide(samples, full, least)


def own_slice(counts: Sequence[int], rank: int) -> slice:
    """Return the slice of the global batch that belongs to worker `rank`."""
    start = sum(counts[:rank])
    return slice(start, start + counts[rank])
