"""CI skips the tests on the stand-in if their download fails, and for no other reason."""

import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SETUP = """
import newest
newest.fetch_python = lambda *_: None
newest.main("{0}/environment", "{0}/python", "--no-config", "--index-url", "{1}", "something")
"""


def run_ci(folder, make):
    (folder / "make").write_text(f"#!/bin/sh\n{make}\n")
    (folder / "make").chmod(0o755)
    variables = {"PATH": f"{folder}:{os.defpath}", "UV_HTTP_RETRIES": "0"}
    variables["PYTHONPATH"] = str(ROOT / "tests/support/versions")
    command = "bash", ROOT / ".ci/cuda"
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    return done.returncode, "were skipped" in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize(
    ("status", "end"), [(None, (0, True)), (503, (0, True)), (404, (1, False))]
)
def test_an_index_that_hangs_up_fails_or_lacks_a_package(tmp_path, status, end):
    pytest.importorskip("uv")

    class Index(BaseHTTPRequestHandler):
        def do_GET(self):
            if status:
                self.send_error(status)

    with HTTPServer(("127.0.0.1", 0), Index) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        code = SETUP.format(tmp_path, f"http://127.0.0.1:{server.server_port}")
        found = run_ci(tmp_path, f"'{sys.executable}' -c '{code}'")
        server.shutdown()
    assert found == end


def test_a_failed_test_is_not_skipped(tmp_path):
    assert run_ci(tmp_path, '[ "$1" = setup-newest ]') == (1, False)
