"""A DDP script under trickle has the losses on GPUs that it has on CPUs."""

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("gpus", "rule", "workers", "hosts", "has_triton"),
    [
        # The simulated GPUs have no Triton.
        pytest.param("simulated", "trickle", 2, "", False, marks=pytest.mark.simulated_gpu),
        ("real", "trickle", 2, "", False),
        ("real", "trickle:one_in=15,delay=1", 2, "", True),
        ("real", "bsp/trickle:one_in=15,delay=2,slices=on", 3, "aab", True),
    ],
    indirect=["gpus"],
)
def test_the_losses_are_those_of_cpus_also_after_a_resume(gpus, rule, workers, hosts, has_triton):
    if gpus.count < workers:
        pytest.skip(f"this needs {workers} GPUs")
    variables = {"HOSTS": hosts, "PYTORCH_STAND_IN_TRITON": "1" if has_triton else "0"}
    # Hosts that are only pretended must not share memory.
    options = "--rule", rule, "--exchange", "asa" if hosts else "auto"
    found = gpus.job(workers, "trickle.py", options=options, **variables)
    wanted = found["cpus"]["losses"]
    assert wanted[-1] < 0.6 * wanted[0]
    assert found["gpus"]["losses"] == pytest.approx(wanted, rel=1e-3)
    assert ("Triton's kernels" in found["gpus"]) == (has_triton and gpus.are_cpus)
    if hosts:
        return
    assert found["mixed"]["losses"] == pytest.approx(wanted, rel=1e-3)
    if gpus.is_simulated:
        assert found["nccl groups"] == 1, "the rule has no group besides the script's"
    assert found["gpus"].get("waits of the main thread", 0) <= 1
