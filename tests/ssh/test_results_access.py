"""Results in unsynced directories: runs without a local worker, and programs that read them."""

import pytest

SCRIPT = """
from arignote.ssh.worker import first_step
from arignote.ssh.worker.paths import paths
from arignote.ssh.worker.results import Action
out = Path.home() / "results"
{}
first_step.before_step()
write(out / f"part{{rank}}", "new")
"""
TRAINER = """
if not paths().within(paths().located(str(out))):
    paths().results.record(Action.SAVES_IN, str(out))
"""


@pytest.mark.parametrize("early", [TRAINER, "write(out / f'part{rank}')"], ids=["Trainer", "plain"])
def test_a_run_without_a_local_worker_asks_for_its_output_directory(site, homes, early):
    script, results = SCRIPT.format(early), site.homes / "shared/results"
    _, err = site.run(script, hosts="me@b,me@c", code=2)
    assert "writes results to ~/results, which is not synced" in err and "--copy ~/results" in err
    assert not results.exists()
    site.run(script, "--no-copy=~/results", hosts="me@b,me@c")
    assert not results.exists()
    site.run(script, "--copy=~/results", hosts="me@b,me@c")
    assert site.files(results) == {"part0": "new", "part1": "new"}


def test_a_program_that_a_remote_worker_starts_can_read_another_hosts_result(site, homes):
    script = """
import subprocess
write(Path.home() / f"results/part{rank}", "text\\n"), barrier()
command = ["/bin/cat", Path.home() / "results/part0"]
assert subprocess.check_output(command) == b"text\\n"
"""
    site.run(script)
