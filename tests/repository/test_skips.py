"""CI and release runs cannot pass by skipping tests."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import skips

ROOT = Path(__file__).parents[2]
CONFTEST = """
import pathlib, sys, skips
skips.EXPECTED = {pathlib.Path(sys.prefix).name: {"expected": "why"}}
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


@pytest.mark.parametrize("can_install", [True, False])
def test_ci_installs_a_missing_sshd_or_fails(tmp_path, can_install):
    """The script runs with fake commands only, so it installs and tests nothing."""
    fakes = dict.fromkeys(("ip", "nft", "rsync", "g++", "wirefilter"), "")
    fakes["id"] = "echo 0"
    fakes["apt-get"] = f'echo "$@"; exit {int(not can_install)}'
    fakes["make"] = fakes["bash"] = f'echo "tests with ${skips.VARIABLE}"'
    for name, script in fakes.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "dirname").symlink_to(shutil.which("dirname"))
    script = (ROOT / ".ci/run").read_text().replace(":/usr/sbin:/sbin", "")
    command = shutil.which("bash"), "-c", script
    variables = {"PATH": os.fspath(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert "--no-install-recommends openssh-server\n" in done.stdout
    assert (done.returncode == 0) == can_install
    assert done.stdout.count("tests with 1\n") == (3 if can_install else 0)
