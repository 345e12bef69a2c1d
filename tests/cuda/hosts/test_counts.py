"""What a steady step asks of the device, beside plain DDP. `pytest -s` prints the counts."""

import sys
from statistics import mean

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

QSGD, TRICKLE = "qsgd:bits=4", "trickle:one_in=15,delay=2"
STEADY = slice(12, 20)
"""Step 16 looks at the buffers and has the rare checks, and step 20 corrects the buffers."""
COMPARING = 17 - 1 - STEADY.start
"""The place in `STEADY` of step 17, in which DDP under qsgd reads its comparison of the weights."""
CASES = [
    # The Trainer itself reads each loss after backward, so it cannot pass a gate.
    {"loop": loop, "model": model, "optimizer": optimizer, "steps": STEADY.stop}
    | {"gated": [] if loop == "trainer" else [16, 20]}
    for loop in ("lightning", "trainer", "ddp", "fsdp")
    for model, optimizer in (("Transformer", "AdamW"), ("ResNet", "SGD"))
]
WEIGHTS = 1 << 18
WIDE = [
    {"loop": "ddp", "model": "Wide", "optimizer": optimizer, "dtype": dtype, "steps": STEADY.stop}
    for optimizer, dtype in (("AdamW", "float32"), ("AdamW", "bfloat16"), ("RMSprop", "float32"))
]
_of_plain_ddp = []


@pytest.fixture
def plain(hosts):
    """Return a function that gives a case's steps without Arignote; one launch serves all tests."""
    cases = [*WIDE, *CASES]
    if not _of_plain_ddp:
        _of_plain_ddp.extend(hosts.train_without_us(cases, "steady.py"))
    return lambda case: _of_plain_ddp[cases.index(case)][0]["steps"]


def show(title, case, ours, theirs):
    def means(name):
        return " / ".join(f"{mean(step[name] for step in steps):.7g}" for steps in (ours, theirs))

    names = "waits", "update_waits", "kernels", "copies", "kept_bytes", "peak_bytes"
    counts = ", ".join(f"{name} {means(name)}" for name in names)
    sys.stdout.write(f"{title}, {case['loop']}, {case['model']}, ours / plain: {counts}\n")


@pytest.mark.parametrize("shares", ["", "--shares 3,1"])
@pytest.mark.parametrize(("rule", "own_waits"), [(QSGD, 0), (TRICKLE, 1)])
def test_no_wait_of_ours_follows_backward(hosts, plain, rule, own_waits, shares):
    """Trickle's one wait is for the forward pass, once the backward pass is queued."""
    cases = [case for case in CASES if not (shares and case["loop"] == "fsdp")]
    _, found = hosts.train(f"--rule {rule} {shares}", cases, program="steady.py")
    for case, results in zip(cases, found, strict=True):
        show(f"{rule} {shares}", case, results[1]["steps"][STEADY], plain(case)[STEADY])
    for case, results in zip(cases, found, strict=True):
        # Under qsgd, FSDP's drift check waits for the previous step, with the forward pass queued.
        for result in results:
            steps = zip(result["steps"][STEADY], plain(case)[STEADY], strict=True)
            for place, (ours, theirs) in enumerate(steps):
                waits = own_waits + (
                    rule == QSGD and (case["loop"] == "fsdp" or place == COMPARING)
                )
                assert not ours["was_blocked"], case
                assert ours["update_waits"] == theirs["update_waits"], case
                assert ours["waits"] <= theirs["waits"] + waits, case
                if case["loop"] in ("ddp", "fsdp"):
                    assert (ours["waits"], ours["update_waits"]) == (waits, 0), case


def added_bytes(hosts, plain, runs, own_waits):
    """Return for each run what it keeps and what it needs at its peak, for each weight."""
    cases = [case | {"rule": rule, "has_triton": has_triton} for case, rule, has_triton in runs]
    options = {"program": "steady.py", "variables": "PYTORCH_STAND_IN_TRITON=1"}
    _, found = hosts.train(f"--rule {cases[0]['rule']}", cases, **options)
    kept, peaks = [], []
    for (case, rule, has_triton), (result, _) in zip(runs, found, strict=True):
        ours, theirs = result["steps"][STEADY], plain(case)[STEADY]
        show(f"{rule}, {has_triton=}, {case['optimizer']}, {case['dtype']}", case, ours, theirs)
        # In step 16, trickle searches the state of other optimizers for master weights.
        ours = ours if case["optimizer"] == "AdamW" else ours[-4:]
        usual = [step for at, step in enumerate(ours) if rule == TRICKLE or at != COMPARING]
        assert {(step["waits"], step["update_waits"]) for step in usual} == {(own_waits, 0)}
        for name, added in (("kept_bytes", kept), ("peak_bytes", peaks)):
            added.append((ours[-1][name] - theirs[-1][name]) / WEIGHTS)
    return kept, peaks


def test_the_memory_of_qsgd_is_that_of_the_manual(hosts, plain):
    runs = [(WIDE[0], QSGD, True), (WIDE[0], "qsgd:bits=8", True), (WIDE[0], QSGD, False)]
    kept, peaks = added_bytes(hosts, plain, runs, own_waits=0)
    assert kept == pytest.approx([0, 0, 0], abs=0.05)
    assert peaks[:2] == pytest.approx([1.06, 2.06], abs=0.05)
    assert peaks[2] - peaks[0] == pytest.approx(24, abs=1)


def test_the_memory_of_trickle_is_that_of_the_manual(hosts, plain):
    runs = [*((case, TRICKLE, True) for case in WIDE), (WIDE[0], TRICKLE, False)]
    kept, peaks = added_bytes(hosts, plain, runs, own_waits=1)
    messages = 1.06 * (2 + 1) * 2 / 15
    # The rule needs none of DDP's buckets, which are as large as the weights.
    wanted = [own + messages - buckets for own, buckets in ((4, 4), (6, 2), (8, 4), (4, 4))]
    assert kept == pytest.approx(wanted, abs=0.05)
    # The samples of the weights have a size that does not grow with the model.
    assert peaks[:3] == pytest.approx(wanted[:3], abs=80_000 / WEIGHTS)
    assert peaks[3] - kept[3] == pytest.approx(31, abs=1)
