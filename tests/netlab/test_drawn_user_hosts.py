"""Drawn programs with a user and a lost host, through torch's own barrier and a real sshd."""

import os
import shlex
import shutil
import sys

import drawn_files
import drawn_user

SEED = int(os.environ.get("ARIGNOTE_HABIT_SEED", "0"))
PYTHON = shlex.quote(sys.executable)
COMMON = f"""
import os, subprocess, sys
from pathlib import Path
from drawn_files import USER, Rounds, draw_program, run_user, run_worker, state
from drawn_user import User, train
seed, marks = {SEED}, "/tmp/marks"
program, final = draw_program(seed, [0, 1, USER])
"""
OF_WORKERS = """
import torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
run_worker("drawn", program, Rounds(marks, "drawn"), rank, dist.barrier)
train("out", seed, Rounds(marks, "out"), rank, dist.barrier, in_place=rank == 1)
"""
OF_USER = """
def check_run():
    assert run.poll() is None, "the run has ended"
os.mkdir(marks)
with subprocess.Popen(sys.argv[1:]) as run:
    try:
        run_user("drawn", program, Rounds(marks, "drawn", check_run))
        user = User(Path("out"), Path("../outside"), seed, Rounds(marks, "out", check_run), 2)
        user.work(lambda: subprocess.run(["sh", "../power-cut.sh"], check=True))
        assert run.wait() != 0
    finally:
        run.kill()
user.look()
assert state("drawn") == final
"""
# The lab has its own process ids, and its `sleep` holds the host's namespaces. The sshd ends too.
POWER_CUT = """
ids=$(for process in /proc/[0-9]*; do
    [ "$(readlink $process/ns/net)" = "${NETWORK_OF_B:?}" ] && ! grep -q ^sleep $process/comm &&
        echo ${process#/proc/}
done)
kill -STOP $ids; kill -KILL $ids; [ -n "$ids" ]
"""


def test_the_user_finds_whole_files_and_all_that_a_barrier_has_saved(lab):
    for module in (drawn_files, drawn_user):
        shutil.copy(module.__file__, lab.project)
    drawn_files.fill(lab.project / "drawn", SEED)
    (lab.project / "user.py").write_text(COMMON + OF_USER)
    (lab.project.parent / "power-cut.sh").write_text(POWER_CUT)
    lab(
        f"""export NETWORK_OF_B=$($ON h1 readlink /proc/self/ns/net)
        note user {PYTHON} user.py {PYTHON} -m arignote run --hosts localhost,b train.py""",
        COMMON + OF_WORKERS,
        rate="200mbit",
    )
    assert "AssertionError" not in lab.log("user")
