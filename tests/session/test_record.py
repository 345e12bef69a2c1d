"""The verdict on whether a rule ran."""

import pytest

from arignote.session.record import Record, verdict

RULE = {"needs_wrapper": True}
GROUP = RULE | {"rank": 0}
WRAPPER = GROUP | {"has_wrapper": True}
CASES = {
    "nothing": (Record(), "idle"),
    "each worker alone, or less than a period": (Record(steps=3), "no exchange"),
    "an exchange": (Record(steps=3, has_exchanged=True), "ran"),
    "torchrun only imports torch": (Record(**RULE), "idle"),
    "a script for one process": (Record(**RULE, steps=1), "no group"),
    "only a group": (Record(**GROUP), "no wrapper"),
    "its own all_reduce": (Record(**GROUP, steps=5, has_exchanged=True), "no wrapper"),
    "an evaluation": (Record(**WRAPPER), "idle"),
    "saliency maps": (Record(**WRAPPER, passes=300, checksums={1}), "idle"),
    "an optimizer of the inputs": (Record(**WRAPPER, passes=9, steps=9), "idle"),
    "the bare module": (Record(**WRAPPER, steps=5, has_exchanged=True), "wrapper not called"),
    "an update by hand": (Record(**WRAPPER, passes=2, checksums={1, 2}), "unseen updates"),
    "DDP": (Record(**WRAPPER, passes=1, steps=1, is_taken_over=True), "ran"),
    "by hand later": (Record(steps=9, has_exchanged=True, checksums={1, 2}), "unseen updates"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_verdict(case):
    record, wanted = CASES[case]
    assert verdict(record) == wanted


def test_a_loaded_checkpoint_is_no_update():
    assert verdict(Record(checksums={1, 2}), loads=1) == "idle"
    assert verdict(Record(checksums={1, 2, 3}), loads=1) == "unseen updates"
