"""Scripts that are composed from habits equal one process, or are refused with the cause.

ARIGNOTE_HABIT_EXAMPLES sets the number of random examples, and ARIGNOTE_HABIT_SEED their seed.
"""

from __future__ import annotations

from itertools import product

import pytest
from composed.drawing import EXAMPLES, check_fixed, check_random, examples
from composed.habit import AXES, example
from composed.verdict import judge
from composed.workers import Workers

PARTS = {1: 0.1, 2: 0.45, 3: 0.45}
"""The part of the random examples for each number of workers."""

FOUND = [
    example(3, 1, 1, 1, 0, model="Sparse"),
    example(2, 13, 4, 3, 2, loss="constant_without_targets", loop="accumulated_without_sync"),
    example(2, 14, 1, loss="weighted", layer="SyncBatchNorm", loop="accumulated_without_sync"),
    example(2, 14, 1, loss="weighted_of_all_rows", loop="accumulated_without_sync"),
    example(2, 4, 1, loss="contrastive_beside_weighted", model="Reentrant", loop="accumulated"),
    example(3, 15, loss="weighted_with_weight_penalty", layer="SyncBatchNorm", loop="accumulated"),
    example(3, 15, loss="contrastive_beside_weighted", loop="accumulated_without_sync"),
    example(2, 2, loop="neither_backward_nor_optimizer"),
    example(2, 2, 1, 1, loss="constant_without_targets", loop="two_backward_passes"),
    example(3, 14, 1, loader="sampler_divided_by_rank"),
    example(2, 19, 2, 1, 1, rule="easgd:period=1", loader="stream_shuffled_with_own_seeds"),
    example(3, 2, 4, 2, 6, rule="adpsgd", optimizer="fused_adam"),
    example(
        3,
        4,
        1,
        loss="weighted_with_count_zero",
        model="Reentrant",
        optimizer="adamw_with_groups",
        loop="accumulated",
    ),
    example(3, 7, 1, rule="bsp:scheme=weights", optimizer="adam"),
    example(
        2, 3, 1, 2, rule="bsp:scheme=weights", optimizer="momentum", loop="gradients_set_by_hand"
    ),
    *(
        example(
            *sizes,
            rule="local-sgd:period=2/diloco:period=4",
            loss="constant_without_targets",
            loader=loader,
            optimizer="two_optimizers",
            loop="gradient_kept_for_the_next_step",
        )
        for sizes, loader in (((2, 5, 1, 1, 2), "in_order"), ((3, 5, 1, 2, 0), "with_replacement"))
    ),
]
"""Examples that once failed."""


def fixed_examples():
    """Every habit once, and the pairs that belong together.

    In the last step of an epoch, one worker has a full batch, one a smaller one, and one has none.
    """
    singles = [{axis: name} for axis, habits in AXES.items() for name in list(habits)[1:]]
    pairs = [
        *product(
            ["loss"],
            ["weighted_with_count_zero", "weighted_with_weight_penalty"],
            ["loop"],
            [
                "accumulated",
                "accumulated_without_sync",
                "scaled",
                "scaled_accumulated_and_clipped",
                "closure",
            ],
        ),
        *product(
            ["loss"],
            ["gradient_penalty", "weighted_with_output_penalty"],
            ["layer"],
            ["SyncBatchNorm"],
        ),
        *product(["rule"], ["local-sgd:period=2"], ["buffer"], ["CausalMask", "OtherOrder"]),
        *product(
            ["rule"],
            ["bsp:overlap=on", "bsp:factors=on"],
            ["model"],
            ["ReentrantBetweenOtherUses", "Routed", "Embedded"],
        ),
        ("rule", "diloco:period=2", "loss", "weighted"),
        ("rule", "post-local:period=3", "aside", "schedule"),
    ]
    named = singles + [{a: first, b: second} for a, first, b, second in pairs]
    return [example(3, 15, **names) for names in named]


def judged_on(workers):
    return lambda one: judge(one, workers.run(one))


def is_central(one):
    """Whether the quick form runs this fixed example: those about buffers and weighted losses."""
    is_plain = one.names["buffer"] == next(iter(AXES["buffer"]))
    return not is_plain or one.names["loss"].startswith("weighted")


@pytest.mark.slow
def test_every_other_habit_once(cli) -> None:
    with Workers(3, cli) as workers:
        check_fixed(judged_on(workers), [one for one in fixed_examples() if not is_central(one)])


@pytest.mark.timeout(600 + EXAMPLES)
@pytest.mark.parametrize("size", [*(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2)), 3])
def test_scripts_equal_one_process_or_are_refused(cli, size, record_property) -> None:
    with Workers(size, cli) as workers:
        fixed = [one for one in fixed_examples() if is_central(one) or EXAMPLES > 50]
        check_fixed(judged_on(workers), [one for one in (*FOUND, *fixed) if one.workers == size])
        number = max(1, round(EXAMPLES * PARTS[size]))
        tally = check_random(judged_on(workers), examples(size), number)
    record_property("outcomes", dict(tally))
    assert tally["equal"] >= tally["refused"], "most examples were refused, and so tested little"
