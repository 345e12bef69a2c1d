"""A run with too few rounds for the options of its rule is told values that suit it."""

from __future__ import annotations

import pytest
from attached_run import Run
from thread_communicator import run_threads, thread_comms

from arignote.config.rule_spec import RuleSpec
from arignote.engine.few_rounds import values_for


@pytest.mark.parametrize(
    ("rule", "steps", "values"),
    [
        ("diloco", 64, "period=6,outer_momentum=0.5"),
        ("diloco", 1569, "period=15,outer_momentum=0.5"),
        ("bsp/diloco", 400, "period=10,outer_momentum=0.5"),
        # A shorter period alone makes it worse.
        ("diloco:period=4", 400, "outer_momentum=0.5"),
        ("diloco:outer_momentum=0.3", 200, "period=10"),
        ("diloco:period=5,outer_learning_rate=2", 99, "outer_momentum=0.5,outer_learning_rate=0.7"),
        ("streaming-diloco:fragments=16", 400, "period=16,outer_momentum=0.5"),
        ("streaming-diloco:delay=20", 400, "period=21,outer_momentum=0.5"),
        ("sparseloco", 1569, "period=4"),
        ("diloco:period=15,outer_momentum=0.6", 1569, ""),
        ("diloco:period=500", 88_000, ""),
        ("diloco", 20_000, ""),
        ("diloco:period=4", 12, ""),
        ("sparseloco", 5000, ""),
        ("local-sgd:period=50", 100, ""),
    ],
)
def test_the_values(rule, steps, values):
    assert values_for(RuleSpec(rule).options, steps) == values


@pytest.mark.parametrize("rule", ["diloco", "streaming-diloco", "sparseloco", "bsp/diloco"])
def test_the_values_are_allowed_and_end_the_warning(rule):
    for steps in (20, 33, 64, 150, 999, 2500):
        values = values_for(RuleSpec(rule).options, steps)
        assert values
        assert values_for(RuleSpec(f"{rule}:{values}").options, steps) == ""


@pytest.mark.parametrize(
    ("workers", "rule", "end"),
    [
        (2, "diloco", "Use a shorter period, such as period=2,outer_momentum=0.5."),
        (
            2,
            "diloco:period=10",
            "diloco:period=10: with period=10 and outer_momentum=0.9, this run of 23 steps "
            "synchronizes in only 2 rounds, so the model may not learn any more than it "
            "would on a single worker. Set period=2,outer_momentum=0.5 in the rule's "
            "options to synchronize more often.",
        ),
        (1, "diloco:period=10", ""),
    ],
)
def test_the_trainer_warns_before_it_begins(train, workers, rule, end):
    events = train(workers, {"run.rule": rule, "train.epochs": 1, "train.batch_size": 32}).events
    begin = [event["event"] for event in events].index("begin")
    found = [event["message"] for event in events[:begin] if event["event"] == "warning"]
    assert [text.endswith(end) for text in found] == ([True] if end else [])


@pytest.mark.parametrize(
    ("rule", "line"),
    [
        (
            "diloco",
            "with period=50 and outer_momentum=0.9, a run shorter than 12,500 steps synchronizes",
        ),
        (
            "bsp/diloco:period=8",
            "For a run of 1,000 steps, set outer_momentum=0.5 in the rule's options.",
        ),
        ("sparseloco", "with period=15, a run shorter than 3,000 steps synchronizes"),
        ("diloco:outer_momentum=0.9", ""),
        ("sparseloco:period=15", ""),
        ("local-sgd", ""),
    ],
)
def test_a_script_hears_in_its_first_step_what_the_defaults_need(rule, line, caplog):
    run_threads(thread_comms(2), lambda comm: Run(comm, rule).train(3).end())
    assert [line in text for text in caplog.messages] == ([True] if line else [])


def test_a_script_gets_values_for_its_length_at_the_end(caplog):
    def work(comm):
        Run(comm, "diloco:period=10,outer_momentum=0.9").train(
            30
        ).replica._session.attachment.close(comm)

    run_threads(thread_comms(2), work)
    (line,) = caplog.messages
    assert "this run of 30 steps synchronizes in only 3 rounds" in line
    assert "Set period=3,outer_momentum=0.5 in the rule's options to synchronize" in line
