"""Where in a run its events happened."""

from __future__ import annotations

from made_run import events

from arignote.tools.views.history import History


def history(made):
    one = History("run")
    for event in made:
        one.add(event)
    return one


def test_steps_that_were_repeated_count_once():
    made = events()
    crash = next(i for i, event in enumerate(made) if event.get("step") == 18)
    restart = {"event": "restart", "time": 20, "ended_at": 19, "reason": "worker 1 was killed"}
    # The new workers have the counters of step 15, and trained one second per step.
    again = [event | {"time": event["time"] + 6.0} for event in made if event.get("step", 0) > 15]
    begin = made[1] | {"time": 21, "steps": 15, "wire_bytes": 15_000}
    start = {"event": "start", "time": 20.5, "peers": []}
    one = history([*made[:crash], restart, start, begin, *again])
    assert [event["step"] for event in one.steps] == list(range(1, 31))
    assert [event["epoch"] for event in one.validations] == [1, 2, 3]
    assert one.newest["sent"] == 30_000
    assert one.last["elapsed"] == 36
    [note] = one.notes
    assert (note.elapsed, note.kind) == (19, "fault")
    assert note.text == "worker 1 was killed; the run resumed from step 15 after 2.0 s"


def test_the_time_between_a_stop_and_a_resume_does_not_count():
    made = events()
    resume = {"event": "resume", "time": 1000, "checkpoint": "step-30", "changes": ["2 workers"]}
    begin = made[1] | {"time": 1001, "steps": 30, "wire_bytes": 60_000}
    step = {"event": "step", "time": 1002, "step": 31, "epoch": 3.1, "wire_bytes": 61_000}
    one = history([*made, {"event": "start", "time": 1000}, resume, begin, step])
    assert one.newest["elapsed"] == 32
    # Worker 0 counts what all had sent if the number of workers has changed.
    assert one.newest["sent"] == 31_000
    assert [note.text for note in one.notes] == ["resumed from step-30: 2 workers"]
    assert one.status == "running"


def test_a_run_that_ended_within_an_epoch():
    step = {"event": "step", "time": 31, "step": 32, "epoch": 3.2, "wire_bytes": 32_000}
    validation = {"event": "validation", "time": 32, "step": 35}
    one = history([*events()[:-1], step, validation])
    assert (one.validations[-1]["epoch"], one.validations[-1]["sent"]) == (3.5, 35_000)
