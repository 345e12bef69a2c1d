"""`import torch` prepares a worker, whichever release has installed the entry point.

An editable installation keeps its entry points when its source changes.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager

PROJECT = ProjectMetadata(str(Path(__file__).parents[2]), PluginManager()).core
TODAY = PROJECT.entry_points["torch.backends"]["arignote"]
RELEASED = ["arignote.torch_backend:register", "arignote.compat.torch_backend:register"]
WORKER = """
import sys, torch
from importlib.metadata import entry_points
print(*(one.value for one in entry_points(group="torch.backends", name="arignote")))
print("arignote" in torch.distributed.Backend.backend_list, "arignote.drop_in.ddp" in sys.modules)
"""


@pytest.mark.cold
@pytest.mark.parametrize("target", [TODAY, *RELEASED])
def test_torch_finds_the_backend_and_the_rule(target, tmp_path):
    # It hides the installed metadata, since the current folder is first on the path.
    (metadata := tmp_path / "arignote-0.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: arignote\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text(f"[torch.backends]\narignote = {target}\n")
    variables = os.environ | {"ARIGNOTE_RULE": "qsgd", "TORCH_DEVICE_BACKEND_AUTOLOAD": "1"}
    command = [sys.executable, "-c", WORKER]
    said = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    assert said == f"{target}\nTrue True\n"
