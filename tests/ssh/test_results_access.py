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
    # All hosts use one disk here, so c must not create its symlink in the local home directory.
    site.customize("""
if os.environ["HOME"].endswith("/c"):
    def symlink_to(path, target, real=pathlib.Path.symlink_to):
        is_local = str(path).startswith(os.environ["HOMES"] + "/shared/")
        real(pathlib.Path("/proc/none") if is_local else path, target)
    pathlib.Path.symlink_to = symlink_to
""")
    script, results = SCRIPT.format(early), site.homes / "shared/results"
    _, err = site.run(script, hosts="me@b,me@c", code=2)
    assert "writes results to ~/results, which is not synced" in err and "--copy ~/results" in err
    assert not results.exists()
    site.run(script, "--no-copy=~/results", hosts="me@b,me@c")
    assert not results.exists()
    _, err = site.run(script, "--copy=~/results", hosts="me@b,me@c")
    assert site.files(results) == {"part0": "new", "part1": "new"}, err


def test_a_program_that_a_remote_worker_starts_can_read_another_hosts_result(site, homes):
    script = """
import subprocess
write(Path.home() / f"results/part{rank}", "text\\n"), barrier()
command = ["/bin/cat", Path.home() / "results/part0"]
assert subprocess.check_output(command) == b"text\\n"
"""
    site.run(script)


def backups(site):
    return sorted(text for path, text in site.files().items() if path.startswith("aside"))


def test_a_remote_part_of_a_file_that_all_ranks_update_is_backed_up(site, homes):
    script = """
out = Path.home() / "results"
write(out / f"part{rank}"), rank or write(out / "slots", "--"), barrier()
rank or meet("updated")
for name, mode in (("rows", "a"), ("train.log", "a"), ("slots", "r+")):
    with open(out / name, mode) as file:
        mode == "a" or file.seek(rank)
        file.write(str(rank))
rank and meet("updated")
"""
    site.run(script)
    assert backups(site) == ["-1", "1"]


def test_a_result_that_a_library_saves_for_the_script_is_fetched(site, homes):
    (site.project / "matplotlib.py").write_text("def savefig(path): path.write_text('plot')")
    site.run("import matplotlib\nrank and matplotlib.savefig(Path.home() / 'loss.png')")
    assert backups(site) == ["plot"]


def test_a_dataset_that_remote_hosts_build_for_themselves_is_not_fetched(site, homes):
    script, limit = "rank and write(Path.home() / 'data/all', 'x' * 200_000)", "launch.copy_gb=1e-4"
    site.run(script, f"--set={limit}", hosts="localhost,me@b,me@c")
    _, err = site.run(script, f"--set={limit}", code=1)
    assert "exceeds launch.copy_gb" in err and "--no-copy" in err and not backups(site)
