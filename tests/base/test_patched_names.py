"""Each name that we replace still exists."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/patched_names.py"
DEEPSPEED = Path(sys.prefix, "deepspeed")
WITH_A_LOST_NAME = f"""
import runpy
from arignote.base.internals.registry import REASONS
REASONS["A name that is gone"] = {{"DeepSpeedEngine": "_renamed"}}
runpy.run_path({str(PROGRAM)!r}, run_name="__main__")
"""


@pytest.mark.cold
@pytest.mark.skipif(not DEEPSPEED.exists(), reason="`make setup` installs DeepSpeed")
def test_only_a_made_up_name_is_missing(tmp_path):
    variables = {"PYTHONPATH": DEEPSPEED, "DS_ACCELERATOR": "cpu", "TRITON_CACHE_DIR": tmp_path}
    command = sys.executable, "-c", WITH_A_LOST_NAME
    output = subprocess.check_output(command, env=os.environ | variables, text=True)
    assert json.loads(output.splitlines()[-1]) == ["DeepSpeedEngine._renamed"]
