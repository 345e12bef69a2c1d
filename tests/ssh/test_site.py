"""Check which source the `site` fixture runs, and which of its processes are forked."""

from pathlib import Path

import pytest
from warm_start import stub

SOURCE = Path(__file__).resolve().parents[2] / "src"
REPORT = """
import arignote
is_forked = "warm_start.warm" in sys.modules
with open(f"{os.environ['HOMES']}/started", "a") as file:
    file.write(f"{is_forked}\\t{arignote.__file__}\\t{sys.orig_argv[-1][-31:]}\\n")
"""


@pytest.mark.parametrize("start", ["forked", pytest.param("cold", marks=pytest.mark.cold)])
def test_all_processes_run_this_clone_and_only_the_launcher_and_the_agents_are_forked(site, start):
    site.customize(REPORT, may_follow_imports=True)
    site.run("")
    rows = [line.split("\t") for line in (site.homes / "started").read_text().splitlines()]
    assert {Path(file).resolve() for _, file, _ in rows} == {SOURCE / "arignote/__init__.py"}
    forked = sorted(word for is_forked, _, word in rows if is_forked == "True")
    expected = [".host.agent import main; main()"] * 2 + ["train.py"]
    assert forked == (expected if stub.find_pool() else [])
