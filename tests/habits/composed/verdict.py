"""The only allowed outcomes: the workers equal the reference, or they refuse and name the cause."""

from __future__ import annotations

import re

import numpy as np
import torch

from composed import reference
from composed.script import DRIFT_STEPS, in_float64

TOLERANCE = {"rtol": 1e-8, "atol": 1e-9}


def judge(example, outcomes) -> str:
    """Return "equal" or "refused", or raise an AssertionError."""
    for rank, (kind, detail) in enumerate(outcomes):
        assert kind != "crashed", f"worker {rank} crashed:\n{detail}"
    if messages := [detail for kind, detail in outcomes if kind == "refused"]:
        _check_refusal(example, messages)
        if example.has("drifts") and len(example.refusals) == 1:
            assert len(messages) == example.workers, f"not all workers noticed: {outcomes}"
        return "refused"
    assert all(kind == "trained" for kind, _ in outcomes), f"workers hang: {outcomes}"
    required = [refusal.words for refusal in example.refusals if refusal.required]
    assert not required, f"no UserError with {required}, or not within {DRIFT_STEPS} steps"
    records = [record for _, record in outcomes]
    with in_float64():
        check = _check_invariants if example.has("asynchronous") else _check_equal
        check(example, records)
    return "equal"


def _check_refusal(example, messages):
    allowed = [refusal.words for refusal in example.refusals]
    assert allowed, f"this script must not be refused: {messages[0]}"
    # A refusal on some workers would end a real run. Here they catch it and detach, and the
    # others then notice that they make different calls.
    causes = [one for one in messages if "the weight averaging before validation" not in one]
    for message in causes or messages:
        assert any(re.search(words, message) for words in allowed), f"{allowed} not in: {message}"
        assert "\n" not in message, f"the message has several lines: {message}"


def _check_equal(example, records):
    # A worker under a local rule keeps its own statistics. Under no_sync, statistics of several
    # passes are averaged at once, with one weight. In both cases, the workers must still agree.
    statistics = not example.has("local") and not example.has("no_sync")
    for rank, (found, wanted) in enumerate(
        zip(records, reference.synchronous(example, records), strict=True)
    ):
        steps = len(found.states), len(wanted.states)
        assert steps[0] == steps[1], f"worker {rank} made {steps[0]} steps instead of {steps[1]}"
        for step, (state, right) in enumerate(zip(found.states, wanted.states, strict=True)):
            where = f"worker {rank} after step {step + 1}"
            _compare(state, right, where, statistics=statistics)
            if not example.has("local"):
                _compare(state, records[0].states[step], f"{where}, against worker 0")
        _close(found.results, wanted.results, f"the validation of worker {rank}")
        if wanted.consensus is not None:
            _compare(found.consensus, wanted.consensus, "the consensus", statistics=False)
            _compare(found.last, wanted.last, "after the consensus", statistics=False)
    if records[0].consensus is not None and not example["rule"].name.startswith("swap"):
        _check_one_consensus(records)


def _check_invariants(example, records):
    for epoch, steps in enumerate(reference.steps_of(example)):
        seen = sorted(batch for record in records for batch in record.batches[epoch])
        assert seen == sorted(batch.tolist() for step in steps for batch in step), "wrong batches"
    net, updates = reference.replayed(example, records)
    start, everything = reference.vector_of(net), torch.cat(updates)
    weights = torch.stack([reference.vector_of(net, record.last) for record in records])
    consensus = reference.vector_of(net, records[0].consensus)
    _check_one_consensus(records)
    for record in records:
        for name, value in net.state_dict().items():
            if name.endswith("constant"):
                assert np.array_equal(record.consensus[name], value.numpy()), f"{name} changed"
    alone = start + torch.stack([own.sum(0) for own in updates])
    if example.workers == 1:
        _close(consensus, alone[0], "one worker")
        return
    for found, wanted in example["rule"].code(start, everything, weights, consensus):
        _close(found, wanted, "the invariant of the rule")
    # Two workers that made the same update may ask only each other, and then nothing moves.
    trained = alone[[len(own) > 1 for own in updates]]
    if len(trained) > 1 and torch.pdist(trained).min() > 1e-6:
        assert not np.allclose(weights, alone, **TOLERANCE), "the workers exchanged nothing"


def _check_one_consensus(records):
    for rank, record in enumerate(records):
        state = {name: v for name, v in record.consensus.items() if v.dtype.kind != "i"}
        first = {name: records[0].consensus[name] for name in state}
        _compare(state, first, f"the consensus of worker {rank}, against worker 0")


def _compare(state, right, where, *, statistics=True):
    assert state.keys() == right.keys(), f"{where}: {sorted(state.keys() ^ right.keys())}"
    for name, value in state.items():
        if name.endswith("constant"):
            assert value.tobytes() == right[name].tobytes(), f"{where}: {name} changed its bits"
        elif statistics or not re.match(r"buffer\.|.*\.(running_|num_batches|_u$|_v$)", name):
            _close(value, right[name], f"{where}: {name}")


def _close(found, wanted, what):
    found, wanted = np.asarray(found), np.asarray(wanted)
    assert found.shape == wanted.shape, f"{what} has shape {found.shape}, not {wanted.shape}"
    if not np.allclose(found, wanted, **TOLERANCE):
        with np.errstate(invalid="ignore"):
            error = np.abs(found - wanted)[found != wanted].max()
        raise AssertionError(f"{what} is off by {error:.2g}")
