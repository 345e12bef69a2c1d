"""CI and release runs cannot pass by skipping tests."""

import subprocess
import sys
from pathlib import Path

import pytest
import skips

CONFTEST = """
import skips
skips.EXPECTED = {"expected": "why"}
"""
KINDS = {
    "call": "def test_a(): pytest.skip('{}')",
    "marker": "@pytest.mark.skipif(True, reason='{}')\ndef test_a(): pass",
    "fixture": "@pytest.fixture\ndef a(): pytest.skip('{}')\ndef test_a(a): pass",
    "file": "pytest.skip('{}', allow_module_level=True)",
}


@pytest.mark.parametrize(
    ("forbids", "message", "summary"),
    [
        ("1", "no sshd", "1 failed, 3 errors"),
        ("1", "expected", "4 skipped"),
        ("", "x", "4 skipped"),
    ],
)
def test_only_an_unexpected_skip_fails(tmp_path, forbids, message, summary):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for name, code in KINDS.items():
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{code.format(message)}\n")
    variables = {skips.VARIABLE: forbids, "PYTHONPATH": str(Path(skips.__file__).parent)}
    variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    command = sys.executable, "-m", "pytest", "-q", "-pskips", "--continue-on-collection-errors"
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.stdout.splitlines()[-1].startswith(f"{summary} in "), done.stdout
    assert ("unexpected skip: no sshd" in done.stdout) == ("failed" in summary)
