"""Each launcher's command line, and how its messages are parsed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from arignote.config.settings import Launch
from arignote.launch.flavors.base import Death, Direct, Job
from arignote.launch.flavors.mpich import MPICH, IntelMPI
from arignote.launch.flavors.openmpi import OpenMPI
from arignote.launch.flavors.slurm import Slurm
from arignote.launch.output import Output
from arignote.launch_common import placement
from arignote.launch_common.placement import place

LOCAL = {"workers": 2}
FULL = {"workers": 5}
TWO_HOSTS = {"workers": 4, "hosts": ["a:2", "b:2"]}
UNEQUAL = {"workers": 4, "hosts": ["a:3", "b:2"]}


@pytest.fixture(autouse=True)
def cores(monkeypatch):
    monkeypatch.setattr(placement, "count_cores", lambda: 4)
    monkeypatch.setattr(placement, "cores_per_node", lambda: [4])


def job(settings, **more):
    return Job(
        program="/mpi/run",
        placement=place(Launch(**settings)),
        command=("py", "-m", "w"),
        environment={"PATH": "/p", "ARIGNOTE_WORKERS": "4"},
        **({"bind": True} | more),
    )


FRAGMENT = "btl_tcp_rdma_pipeline_frag_size"

BTL = "--mca btl ^ofi,openib,tcp,uct"
FORWARDED = "-x PATH -x ARIGNOTE_WORKERS"
PIPELINE = f"--mca {FRAGMENT} 131072"
INTEL_HOSTS = "-genvlist PATH,ARIGNOTE_WORKERS -host a -n"
BIND, NO_BIND = "--cpu-bind=cores", "--cpu-bind=none --overcommit"
TEN = {"workers": 10, "hosts": ["a:5", "b:5"]}

ARGV = [
    (OpenMPI(), LOCAL, {}, f"-n 2 {BTL} --map-by numa:PE=2 --bind-to core"),
    (OpenMPI(), LOCAL, {"bind": False}, f"-n 2 {BTL} --bind-to none --oversubscribe"),
    (
        OpenMPI(),
        FULL,
        {"as_root": True, "extra": ("--tag", "1")},
        f"-n 5 --allow-run-as-root {BTL} --mca mpi_yield_when_idle 1 --bind-to none "
        "--oversubscribe --tag 1",
    ),
    (OpenMPI(), UNEQUAL, {}, f"-n 4 --host a:3,b:2 {FORWARDED} --map-by numa:PE=1 --bind-to core"),
    (
        OpenMPI(),
        TWO_HOSTS,
        {"tune_ethernet": True},
        f"-n 4 --host a:2,b:2 {FORWARDED} {PIPELINE} --map-by numa:PE=2 --bind-to core",
    ),
    (
        OpenMPI(),
        TWO_HOSTS,
        {"tune_ethernet": True, "extra": ("--mca", FRAGMENT, "1")},
        f"-n 4 --host a:2,b:2 {FORWARDED} --map-by numa:PE=2 --bind-to core --mca {FRAGMENT} 1",
    ),
    (
        OpenMPI(),
        TEN,
        {"launcher_environment": {"OMPI_MCA_mpi_yield_when_idle": "0"}},
        f"-n 10 --host a:5,b:5 {FORWARDED} --bind-to none --oversubscribe",
    ),
    (MPICH(), LOCAL, {"bind": False, "extra": ("-l",)}, "-n 2 -bind-to none -l"),
    (
        MPICH(),
        LOCAL,
        {"on_one_host": True, "launcher_environment": {"UCX_NET_DEVICES": "mlx5_0:1"}},
        "-n 2 -iface lo -genv FI_TCP_IFACE lo -genv FI_SOCKETS_IFACE lo -bind-to core:2 "
        "-map-by numa",
    ),
    (
        MPICH(),
        UNEQUAL,
        {},
        "-n 4 -hosts a:3,b:2 -genvlist PATH,ARIGNOTE_WORKERS -bind-to core:1 -map-by numa",
    ),
    (IntelMPI(), FULL, {"extra": ("-l",)}, "-genv I_MPI_PIN 0 -l -n 5"),
    (
        IntelMPI(),
        UNEQUAL,
        {},
        f"-genv I_MPI_PIN_DOMAIN 1 {INTEL_HOSTS} 3 py -m w : -host b -n 1",
    ),
    (
        IntelMPI(),
        {"workers": 2, "hosts": ["a:2", "b:2"]},
        {},
        f"-genv I_MPI_PIN_DOMAIN 2 {INTEL_HOSTS} 2",
    ),
    (
        Slurm("pmix"),
        LOCAL,
        {"launcher_environment": {"SLURM_STEP_ID": "0"}, "extra": ("-v",)},
        "--ntasks=2 --cpus-per-task=2 --mpi=pmix --kill-on-bad-exit=0 --wait=0 --export=ALL "
        f"--overlap {BIND} -v",
    ),
    (
        Slurm("pmi2"),
        UNEQUAL,
        {},
        "--ntasks=4 --cpus-per-task=1 --mpi=pmi2 --kill-on-bad-exit=0 --wait=0 --export=ALL "
        f"{BIND} --distribution=arbitrary --nodelist=a,a,a,b",
    ),
    (
        Slurm("pmi2"),
        TEN,
        {"tune_ethernet": True},
        "--ntasks=10 --cpus-per-task=1 --mpi=pmi2 --kill-on-bad-exit=0 --wait=0 "
        f"--export=ALL,OMPI_MCA_{FRAGMENT}=131072,OMPI_MCA_mpi_yield_when_idle=1 "
        f"{NO_BIND} --nodes=2 --nodelist=a,b --ntasks-per-node=5",
    ),
]


@pytest.mark.parametrize(
    ("flavor", "settings", "more", "expected"),
    ARGV,
    ids=[f"{type(row[0]).__name__}-{row[1]}-{row[2]}" for row in ARGV],
)
def test_argv(flavor, settings, more, expected):
    assert " ".join(flavor.argv(job(settings, **more))) == f"/mpi/run {expected} py -m w"


def test_direct_is_the_command_itself():
    assert Direct().argv(job({"workers": 1})) == ["py", "-m", "w"]


RULE = "-" * 74
OPEN_MPI_5_KILLED = f"""\
{RULE}
prterun noticed that process rank 1 with PID 2450 on node node1 exited on
signal 9 (Killed).
{RULE}
"""
OPEN_MPI_5_EXIT = f"""\
{RULE}
prterun detected that one or more processes exited with non-zero status,
thus causing the job to be terminated. The first process to do so was:

   Process name: [prterun-node1-2436@1,1]
   Exit code:    2
{RULE}
"""
OPEN_MPI_LEFT = f"""\
{RULE}
prterun has exited due to process rank 1 with PID 7565 on node vm exiting
improperly. There are three reasons this could occur:

1. this process did not call "init" before exiting, but others in the
job did. This can cause a job to hang indefinitely while it waits for
all processes to call "init".
{RULE}
"""
OPEN_MPI_4_EXIT = f"""\
{RULE}
Primary job  terminated normally, but 1 process returned
a non-zero exit code. Per user-direction, the job has been aborted.
{RULE}
{RULE}
mpirun noticed that process rank 2 with PID 0 on node n1 exited on signal 11 (Segmentation fault).
{RULE}
"""
OPEN_MPI_5_PEER = f"""\
{RULE}
An MPI communication peer process has unexpectedly disconnected.  This
usually indicates a failure in the peer process (e.g., a crash or
otherwise exiting without calling MPI_FINALIZE first).

  Local host: h0
  Local PID:  51
  Peer host:  h1
{RULE}
\0[h0:00000] *** An error occurred in Socket closed
[h0:00000] *** reported by process [649723905,0]
[h0:00000] *** MPI_ERRORS_ARE_FATAL (processes in this communicator will now abort,
[h0:00000] ***    and MPI will try to terminate your MPI job as well)
\0
{RULE}
prterun has exited due to process rank 0 with PID 0 on node h0 calling
"abort". This may have caused other processes in the application to be
terminated by signals sent by prterun (as reported here).
{RULE}
"""
DOUBLE = "=" * 83
MPICH_KILLED = f"""\

{DOUBLE}
=   BAD TERMINATION OF ONE OF YOUR APPLICATION PROCESSES
=   PID 2374 RUNNING AT node1
=   EXIT CODE: 9
=   CLEANING UP REMAINING PROCESSES
=   YOU CAN IGNORE THE BELOW CLEANUP MESSAGES
{DOUBLE}
YOUR APPLICATION TERMINATED WITH THE EXIT STRING: Killed (signal 9)
This typically refers to a problem with your application.
Please see the FAQ page for debugging suggestions
"""
MPICH_EXIT = MPICH_KILLED.partition("YOUR APPLICATION TERM")[0].replace("CODE: 9", "CODE: 2")
MPICH_ABORT = "Abort(1) on node 1 (rank 1 in comm 0): application called MPI_Abort(comm, 1)\n"
INTEL_KILLED = f"""\

{DOUBLE}
=   BAD TERMINATION OF ONE OF YOUR APPLICATION PROCESSES
=   RANK 3 PID 1234 RUNNING AT node1
=   KILLED BY SIGNAL: 11 (Segmentation fault)
{DOUBLE}
"""
SRUN_KILLED = """\
srun: error: node1: task 1: Killed
srun: Job step aborted: Waiting up to 32 seconds for job step to finish.
slurmstepd: error: *** STEP 12.0 ON node1 CANCELLED AT 2026-01-01T00:00:00 ***
"""
SRUN_ENDED = """\
srun: cluster configuration lacks support for cpu binding
srun: got SIGCONT
srun: forcing job termination
slurmstepd-node1: error: *** STEP 1.0 ON node1 CANCELLED AT 2026-01-01T00:00:00 ***
srun: launch/slurm: _step_signal: Terminating StepId=1.0
"""


class Kept:
    """A screen that records what it is shown."""

    def __init__(self):
        self.lines = []

    def line(self, text, *, error):
        assert error
        self.lines.append(text)

    def refresh(self):
        pass


def sift(flavor, text):
    """(the lines shown at once, the lines held back as messages of the launcher)."""
    screen = Kept()
    output = Output(flavor, screen)
    output.read([f"{line}\n".encode() for line in text.splitlines()], error=True)
    return screen.lines, output.noise


BANNERS = [
    (OpenMPI(), OPEN_MPI_5_KILLED, Death(9, rank=1)),
    (OpenMPI(), OPEN_MPI_5_EXIT, None),
    (OpenMPI(), OPEN_MPI_4_EXIT, Death(11, rank=2)),
    (OpenMPI(), OPEN_MPI_LEFT, Death(0, rank=1)),
    (OpenMPI(), OPEN_MPI_5_PEER, Death(None, host="h1")),
    (OpenMPI(), OPEN_MPI_5_PEER + OPEN_MPI_5_KILLED, Death(9, rank=1)),
    (MPICH(), MPICH_KILLED, Death(9, pid=2374)),
    (MPICH(), MPICH_EXIT, None),
    (MPICH(), MPICH_ABORT, None),
    (IntelMPI(), INTEL_KILLED, Death(11, rank=3, pid=1234)),
    (IntelMPI(), MPICH_KILLED, Death(9, pid=2374)),
    (Slurm("pmi2"), SRUN_KILLED, Death(9, rank=1)),
    (Slurm("pmi2"), SRUN_ENDED, None),
]
IDS = [f"{type(row[0]).__name__}-{index}" for index, row in enumerate(BANNERS)]


@pytest.mark.parametrize(("flavor", "banner", "death"), BANNERS, ids=IDS)
def test_a_launcher_message_is_held_back_and_parsed(flavor, banner, death):
    shown, held = sift(flavor, banner)
    assert shown == []
    assert flavor.death("\n".join(held)) == death


@pytest.mark.parametrize(("flavor", "banner", "death"), BANNERS, ids=IDS)
def test_worker_output_around_a_launcher_message_is_shown(flavor, banner, death):
    ruler = "-" * 70 if isinstance(flavor, OpenMPI) else "=" * 70
    before = ["first", ruler, "My results", ruler, "second", ruler]
    after = ["third", ruler, "more", "and more", "last"]
    shown, held = sift(flavor, "\n".join([*before, banner.rstrip("\n"), *after]))
    assert [line for line in shown if line] == [*before, *after]
    assert flavor.death("\n".join(held)) == death


@pytest.mark.parametrize("flavor", [OpenMPI(), MPICH(), IntelMPI(), Slurm("pmi2"), Direct()])
@pytest.mark.parametrize("mark", ["-", "="])
@pytest.mark.parametrize(
    "lines",
    [
        ["{}"],
        ["{}", "{}"],
        ["{}", "{}", "{}"],
        ["{}", "title", "{}", "text"],
        ["a", "{}", "b", "c"],
    ],
)
def test_lines_of_dashes_printed_by_a_user_are_shown(flavor, mark, lines):
    lines = [line.format(mark * 70) for line in lines]
    assert sift(flavor, "\n".join(lines)) == (lines, [])


@pytest.mark.parametrize(("flavor", "mark"), [(OpenMPI(), "-"), (MPICH(), "="), (IntelMPI(), "=")])
def test_output_after_a_users_line_of_dashes_is_shown_at_once(flavor, mark):
    screen = Kept()
    seen = []

    def stream():
        for line in (mark * 70, "one", "two", "three", "four"):
            yield f"{line}\n".encode()
            seen.append(len(screen.lines))

    Output(flavor, screen).read(stream(), error=True)
    assert seen[2:] == [3, 4, 5]


@pytest.mark.parametrize("flavor", [OpenMPI(), MPICH(), IntelMPI(), Slurm("pmi2"), Direct()])
def test_without_a_message_no_death_is_reported(flavor):
    assert flavor.death("") is None
    assert flavor.death("nothing was killed by signal 9") is None


def test_srun_says_which_task_has_failed():
    assert Slurm("pmi2").has_failed(["srun: error: n1: tasks 2-3: Exited with exit code 2"])
    assert not Slurm("pmi2").has_failed(["srun: error: Unable to confirm allocation"])


def test_srun_names_the_first_of_several_tasks():
    assert Slurm("pmi2").death("srun: error: n1: tasks 2-3: Killed") == Death(9, rank=2)


LOST_DAEMON = f"""{RULE}
{{}} has lost communication with a remote daemon.

  HNP daemon   : [a-34@0,0] on node h0
  Remote daemon: [a-34@0,1] on node h1
{RULE}"""


@pytest.mark.parametrize(
    ("flavor", "text", "death"),
    [
        (Slurm("pmix"), "srun: error: n: task 1: Segmentation fault (core dumped)", Death(11, 1)),
        (Slurm("pmix"), "srun: error: n: task 1: Out Of Memory", Death(9, 1)),
        (Slurm("pmix"), "srun: error: Node failure on n2", Death(None, host="n2")),
        (Slurm("pmix"), "srun: error: n: task 1: Exited with exit code 3", None),
        (OpenMPI(), "[h0:00000] *** An error occurred in Socket closed", Death(None)),
        (OpenMPI(), LOST_DAEMON.format("PRTE"), Death(None, host="h1")),
        (OpenMPI(), LOST_DAEMON.format("ORTE"), Death(None, host="h1")),
    ],
)
def test_other_ways_to_lose_a_worker(flavor, text, death):
    shown, noise = sift(flavor, text)
    assert (shown, flavor.death("\n".join(noise))) == ([], death)
    assert flavor.has_failed(noise) == isinstance(flavor, Slurm)


@pytest.mark.parametrize("flavor", [OpenMPI(), MPICH()])
def test_a_script_on_another_host_names_its_marks(tmp_path, flavor):
    screen = Kept()
    lines = ["", "arignote-mark: joined", "50%arignote-mark: loaded", "arignote-mark: ../up"]
    Output(flavor, screen).read([f"{line}\n".encode() for line in lines], True, tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["joined", "loaded"]
    assert screen.lines == ["50%", "arignote-mark: ../up"]


@pytest.mark.parametrize(
    ("variables", "before", "asks"),
    [
        ({}, "", False),
        ({"SLURM_GPUS": "8"}, "", True),
        ({"SLURM_GPUS_PER_TASK": "1"}, "env -u SLURM_GPUS_PER_TASK", True),
        ({"SLURM_GPUS_PER_TASK": "1", "SLURM_GPU_BIND": "closest"}, "", False),
    ],
)
def test_srun_lets_workers_see_the_gpus_of_their_neighbors(variables, before, asks):
    planned = job(TWO_HOSTS, launcher_environment=variables)
    planned = replace(planned, placement=replace(planned.placement, gpus=(2, 3)))
    argv = Slurm("pmix").argv(planned)
    assert argv[: argv.index("/mpi/run")] == before.split()
    assert [word for word in argv if word.startswith("--gpu")] == ["--gpus=5"] * asks
