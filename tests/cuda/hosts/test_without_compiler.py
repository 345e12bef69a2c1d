"""The real Triton on a second host that has no C compiler. No compiled kernel can run here."""

import json

import pytest

pytestmark = pytest.mark.slow


def test_the_driver_module_loads_and_our_kernels_compile(hosts):
    words = "--set launch.launcher=ssh without_compiler.py"
    output = hosts.run(words, variables="PYTORCH_STAND_IN_TRITON=1")
    assert "C compiler" not in output, output
    cubins = json.loads((hosts.project / "cubins.json").read_text())
    assert list(cubins.values()) == ["ELF"] * 4, cubins
