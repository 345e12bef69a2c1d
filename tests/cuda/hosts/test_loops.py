"""DDP, FSDP and the frameworks on two hosts, compared with one process on the CPU.

Cases with a delay let the streams fall behind the host, so a missing wait gives wrong values.
"""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.cold]

TUNNEL = "through an ssh tunnel"
DDP = ["ddp", "ddp_fp16", "ddp_accumulating", "ddp_finalized_by_hand"]
FSDP = ["fsdp", "fsdp_offloaded", "fsdp_bf16", "fsdp_hybrid", "fsdp_by_columns"]
FRAMEWORKS = ["lightning", "accelerate", "trainer"]
"""Lightning only gets its hosts from us if nothing has trained before it."""
ROUNDED = {"qsgd:bits=8": (1e-4, 0.02), "qsgd:bits=4": (0.01, 0.2)}
"""The least and the most distance from one process."""


def cases_of(loops, rule="", **options):
    return [{"loop": loop, "rule": rule, "delay_ms": 1} | options for loop in loops]


def digests(results):
    return [result["digest"] for result in results]


def assert_like_one_process(cases, found):
    for case, results in zip(cases, found, strict=True):
        least, most = ROUNDED.get(case["rule"], (0, 0.02 if "16" in case["loop"] else 1e-5))
        assert len(set(digests(results))) == 1, case
        assert least <= results[0]["distance"] < most, case


def assert_hosts_learn_from_each_other(case, results):
    """A host has half of the 16 classes, so alone it could not get far below log(16) / 2 = 1.4."""
    assert all(result["loss"] < 0.3 for result in results), (case, results)
    half = len(results) // 2
    here, there = set(digests(results[:half])), set(digests(results[half:]))
    assert len(here) == len(there) == 1 and here != there, case


def test_a_missing_wait_would_show(hosts):
    cases = cases_of(["ddp_without_wait"], "qsgd:bits=8")
    _, found = hosts.train("--rule qsgd", cases)
    with pytest.raises(AssertionError):
        assert_like_one_process(cases, found)


@pytest.mark.parametrize(("gpus", "way"), [(1, "over TLS"), (2, "over TLS"), (2, "directly")])
def test_qsgd(hosts, gpus, way):
    cases = [
        *cases_of(FRAMEWORKS, "qsgd:bits=32"),
        *cases_of(["ddp"], "qsgd:bits=8"),
        *cases_of(["ddp", "fsdp", "fsdp_offloaded"], "qsgd:bits=4"),
        *cases_of([*DDP, *FSDP, "fsdp_of_two_dtypes", "fsdp_overlapping"], "qsgd:bits=32"),
        *cases_of(["trainer_fsdp"], "qsgd:bits=32"),
    ]
    _, found = hosts.train("--rule qsgd", cases, gpus=gpus, way=way)
    assert_like_one_process(cases, found)
    assert found[0][0]["backend"] == "nccl"


@pytest.mark.parametrize(("gpus", "way"), [(1, "directly"), (2, "over TLS")])
def test_bsp_and_trickle(hosts, gpus, way):
    exact = cases_of([*DDP, *FSDP, "fsdp_of_two_dtypes"], "bsp")
    rule = "trickle:one_in=3,delay=1" if gpus == 1 else "bsp/trickle:one_in=3,delay=1"
    loops = ["ddp", "ddp_fp16", "fsdp", "fsdp_offloaded"]
    late, prompt = (cases_of(loops, rule, steps=24, delay_ms=delay) for delay in (1, 0))
    names = f"localhost:{gpus},b:{gpus}"
    _, found = hosts.train("--rule bsp", [*late, *prompt, *exact], names=names, gpus=gpus, way=way)
    assert_like_one_process(exact, found[-len(exact) :])
    of_late, of_prompt = found[: len(late)], found[len(late) : -len(exact)]
    for case, results, without_delay in zip(late, of_late, of_prompt, strict=True):
        assert_hosts_learn_from_each_other(case, results)
        assert digests(results) == digests(without_delay), case


@pytest.mark.parametrize(
    ("gpus", "way", "loops"),
    [
        (1, "over TLS", "lightning accelerate ddp_fp16"),
        # Under FSDP, a process hands over only once.
        (1, "over TLS", "fsdp_offloaded"),
        (2, TUNNEL, "fsdp"),
    ],
)
def test_auto_hands_over(hosts, gpus, way, loops):
    # The gradients must be large enough for a hand-over to pay.
    cases = cases_of(loops.split(), width=701, steps=32, alike_steps=8, delay_ms=0.2)
    output, found = hosts.train("--rule auto", cases, gpus=gpus, way=way, rate="4mbit")
    assert output.count("arignote: switching ") == len(cases), output
    for case, results in zip(cases, found, strict=True):
        assert_hosts_learn_from_each_other(case, results)


@pytest.mark.parametrize(("way", "batches"), [("over TLS", [6, 6, 2, 2]), (TUNNEL, [12, 4])])
def test_shares(hosts, way, batches):
    cases = cases_of([*FRAMEWORKS, "ddp", "ddp_fp16"])
    options = f"--rule qsgd:bits=32 --shares {','.join(map(str, batches))}"
    _, found = hosts.train(options, cases, gpus=len(batches) // 2, way=way)
    assert_like_one_process(cases, found)
    assert [[result["batch"] for result in results] for results in found] == [batches] * len(cases)
