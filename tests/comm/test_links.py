"""How the rate of a link is found, with scripted times."""

from __future__ import annotations

import pytest

from arignote.comm.links import measure_rate


@pytest.mark.parametrize(
    ("most_bytes", "options", "wanted"),
    [
        (1000, {}, [1, 2, 4, 8, 16, 32]),
        (4, {}, [1, 2, 4]),
        (4, {"confirms": True}, [1, 2, 4, 4]),
        (1000, {"skips_sizes": True}, [1, 4, 16, 32]),
        (5, {"skips_sizes": True}, [1, 4]),
        (9, {"skips_sizes": True}, [1, 4, 9]),
    ],
)
def test_the_message_grows_until_it_takes_long_enough(most_bytes, options, wanted):
    sizes = []

    def seconds_for(size):
        sizes.append(size)
        return size / 100

    assert measure_rate(seconds_for, 1, most_bytes, 0.3, **options) == pytest.approx(100)
    assert sizes == wanted


def test_a_message_that_was_held_up_does_not_end_the_measurement():
    seconds = iter([5.0, 0.1, 0.4, 0.5])
    assert measure_rate(lambda _: next(seconds), 1, 1000, 0.3, confirms=True) == 2 / 0.4
