"""The counts that shares give, and the shares that are refused before a run starts."""

from __future__ import annotations

from itertools import product

import pytest

from arignote.cli import main
from arignote.config.shares import counts_like, divide, fastest_counts


def test_counts_add_up_and_stay_near_the_ratio():
    for samples, *ratio in product(range(20), *[(0.3, 1, 7)] * 3):
        counts = divide(samples, ratio)
        assert sum(counts) == samples
        assert counts == pytest.approx([samples * part / sum(ratio) for part in ratio], abs=0.99)


def test_a_short_step_leaves_no_worker_empty_and_needs_no_more_memory():
    for full in product((1, 2, 3, 11), repeat=3):
        assert counts_like(full, sum(full)) == full
        for samples in range(3, sum(full)):
            counts = counts_like(full, samples)
            assert sum(counts) == samples
            assert all(1 <= count <= most for count, most in zip(counts, full, strict=True))


def test_no_counts_are_faster_than_the_fastest():
    for samples, speed in product(range(2, 20), (0.01, 0.5, 1, 1.7)):
        seconds = {(n, samples - n): max(n, (samples - n) / speed) for n in range(1, samples)}
        assert seconds[fastest_counts(samples, [1, speed])] == min(seconds.values())


@pytest.mark.parametrize(
    ("words", "line"),
    [
        *(
            (text, "expected comma-separated positive numbers")
            for text in ("2:1", "1,0", "1,nan", "inf,1", "2,")
        ),
        ("2,1,1", "does not match the number of workers"),
        ("9,1 --batch-size 2", "gives worker 1 none of the 4 samples"),
        ("2,1 --rule easgd", "cannot be combined with the asynchronous rule easgd"),
        ("2,1 --logical-workers 4", "cannot be combined with --logical-workers"),
        ("2,1 --set train.balance=true", "cannot be combined with train.balance"),
        ("2,1 --min-workers 1", "requires a fixed number of workers"),
    ],
)
def test_the_launcher_refuses(words, line, capsys):
    with pytest.raises(SystemExit) as caught:
        main(["train", "digits-cnn", "-n", "2", "--dry-run", "--shares", *words.split()])
    assert caught.value.code == 2
    assert line in capsys.readouterr().err
