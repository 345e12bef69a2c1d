"""qsgd's Triton kernels in a run. Those of trickle are in tests/gpu/test_trickle_on_gpus.py."""

import json
from pathlib import Path

from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[1] / "gpu/programs/qsgd.py"


def test_the_kernels_serve_the_hook(cli):
    variables = {
        "ARIGNOTE_RULE": "qsgd:bits=4",
        "ARIGNOTE_CONNECT": "direct",
        "PYTORCH_STAND_IN_GPUS": "3",
        "PYTORCH_STAND_IN_DELAY_MS": "0.2",
        "PYTORCH_STAND_IN_TRITON": "1",
    }
    first, *_ = run_on_hosts(cli, "abc", PROGRAM, 2, **variables)
    found = json.loads(first.stdout.partition("RESULT")[2])
    assert found["identical"] and 0.001 < found["distance"] < 0.3
    assert found["Triton's kernels"] > 20 and "Triton" not in first.stderr
