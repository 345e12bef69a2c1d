"""Habits, the axes that they belong to, and examples."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Refusal:
    """A `UserError` that a habit may cause. Without one, the habit must equal the reference."""

    words: str
    """A regular expression that the message must match: it names the cause."""
    when: Callable[[Example], bool] = lambda example: example.workers > 1
    required: bool = False
    """Whether the script has no right result, so that it must be refused."""


@dataclass(frozen=True)
class Habit:
    """One way in which people write one part of a script."""

    name: str
    code: Any
    traits: frozenset[str]
    excludes: frozenset[str]
    """Traits of other habits with which one process fails, or has no defined result."""
    refusals: tuple[Refusal, ...]
    often: int
    """How often it is drawn, relative to the other habits of its axis."""
    options: dict[str, Any]

    def fits(self, others) -> bool:
        return not any(self.excludes & o.traits or o.excludes & self.traits for o in others)


class Axis(dict):
    """Habits of which a script has exactly one, by name. The first is the plainest."""

    def add(self, name, code, *, traits=(), excludes=(), refusals=(), often=None, **options):
        assert name not in self, name
        if often is None:
            # A refused script tests none of its other habits.
            often = 1 if any(refusal.required for refusal in refusals) else 3
        sets = frozenset(traits), frozenset(excludes)
        self[name] = Habit(name, code, *sets, tuple(refusals), often, options)

    def __call__(self, **description):
        """Add the decorated function or class under its own name."""

        def decorate(code):
            self.add(code.__name__, code, **description)
            return code

        return decorate


AXES = {
    name: Axis()
    for name in (
        *("rule", "exchange", "loss", "model", "layer", "buffer", "loader", "optimizer", "loop"),
        "aside",
    )
}


@dataclass(frozen=True, repr=False)
class Example:
    """A whole script, as data. Its `repr` can be pasted into `FOUND` in test_habits.py."""

    workers: int
    samples: int = 11
    batch_size: int = 2
    epochs: int = 2
    seed: int = 0
    names: dict[str, str] = field(default_factory=dict)
    """The habit of each axis."""

    def __getitem__(self, axis: str) -> Habit:
        return AXES[axis][self.names[axis]]

    def __repr__(self) -> str:
        sizes = f"{self.workers}, {self.samples}, {self.batch_size}, {self.epochs}, {self.seed}"
        named = [f"{a}={name!r}" for a, name in self.names.items() if name != next(iter(AXES[a]))]
        return f"example({', '.join([sizes, *named])})"

    @property
    def habits(self) -> list[Habit]:
        return [self[axis] for axis in AXES]

    @property
    def refusals(self) -> list[Refusal]:
        return [one for habit in self.habits for one in habit.refusals if one.when(self)]

    @property
    def is_even(self) -> bool:
        """Whether the samples fill the batches of all workers in every step."""
        return self.samples % (self.workers * self.batch_size) == 0

    def has(self, trait: str) -> bool:
        return any(trait in habit.traits for habit in self.habits)


def example(*sizes: int, **names: str) -> Example:
    """The example with the named habits, and the plainest that fit on the other axes."""
    chosen = {}
    for axis in (*names, *(axis for axis in AXES if axis not in names)):
        offered = [AXES[axis][names[axis]]] if axis in names else AXES[axis].values()
        fitting = [habit for habit in offered if habit.fits(chosen.values())]
        assert fitting, f"no {axis} fits {names}"
        chosen[axis] = fitting[0]
    return Example(*sizes, names={axis: chosen[axis].name for axis in AXES})
