"""torchrun's process imports only as much of torch as it needs."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from arignote.base.internals.launchers import import_torch_for_launcher
import_torch_for_launcher()
import torch.distributed.run
print(hasattr(sys.modules["torch._meta_registrations"], "__file__"))
import torch._decomp  # torchrun imports this package when it logs an exception.
from torch._meta_registrations import register_meta
print(register_meta.__name__)
"""


@pytest.mark.cold
def test_the_meta_kernels_are_loaded_only_on_demand():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert printed.split() == ["False", "register_meta"]
