"""Hosts in files, on the command line, and in the variables of schedulers."""

from __future__ import annotations

import pytest

from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.launch_common import placement, slurm_gpus
from arignote.launch_common.hosts import (
    Allocation,
    Host,
    allocation_layer,
    expand_counts,
    expand_nodes,
    find_allocation,
    parse_host,
    read_hostfile,
    refuse_inside_srun,
)
from arignote.launch_common.placement import launch_layer, place

SLURM = {
    "SLURM_JOB_ID": "12",
    "SLURM_JOB_NODELIST": "n[1-4]",
    "SLURM_TASKS_PER_NODE": "2(x3),1",
    "SLURM_JOB_CPUS_PER_NODE": "8(x3),4",
    "SLURM_NTASKS": "7",
}


@pytest.fixture
def slurm(monkeypatch):
    """slurm(NAME=value, ...): let us run in an allocation of `SLURM`, with these changes."""

    def allocate(**changes):
        for name, value in (SLURM | changes).items():
            monkeypatch.setenv(name, value or "")
            if value is None:
                monkeypatch.delenv(name)

    return allocate


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("node1", Host("node1", 1)),
        ("node1:4", Host("node1", 4)),
        (" n-1.site_a.org:12 ", Host("n-1.site_a.org", 12)),
    ],
)
def test_hosts(text, host):
    assert parse_host(text) == host


@pytest.mark.parametrize(
    "text", ["", ":4", "a:", "a:0", "a:x", "a:-1", "a b", "-a", "a:4:4", "a;b"]
)
def test_invalid_hosts(text):
    with pytest.raises(UserError) as caught:
        parse_host(text)
    assert str(caught.value) == (
        f"invalid host {text!r}: expected NAME or NAME:SLOTS, such as node1:4"
    )


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("a slots=4\nb slots=2\n", [Host("a", 4), Host("b", 2)]),
        ("a slots=4 max_slots=8\nb max-slots=8\n", [Host("a", 4), Host("b", 8)]),
        ("\ufeffme@a slots = 4\r\nb cpu=2 username=you\r\n", [Host("me@a", 4), Host("you@b", 2)]),
        ("a:4 ifhn=a-ib binding=rr\rb:2 user=me", [Host("a", 4), Host("me@b", 2)]),
        ("a 4 all.q@a UNDEFINED\nb 2 all.q@b 0,0:0,1\n", [Host("a", 4), Host("b", 2)]),
        ("minimax slots=4\nclimax-2\n", [Host("minimax", 4), Host("climax-2", 1)]),
        ("a count=2 // old\n/* b\nc */ d\ne\n^e\n", [Host("a", 2), Host("d", 1)]),
        ("a 4\nb 2\n", [Host("a", 4), Host("b", 2)]),
        ("# all\n\n a slots=4 # big\n#b\n", [Host("a", 4)]),
        ("a\na\nb\na\n", [Host("a", 3), Host("b", 1)]),
        ("a:2\na slots=3\n", [Host("a", 5)]),
    ],
)
def test_hostfiles(text, hosts, tmp_path):
    path = tmp_path / "hosts"
    path.write_text(text)
    assert read_hostfile(path) == hosts


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "a\nb slots=x\n",
            r"'b slots=x' on line 2 of .*hosts': expected NAME slots=N or NAME:N",
        ),
        ("climax1 slot=4\n", r"'climax1 slot=4' on line 1 .*'slot' is not one of .*slots="),
        ("a slots=4 port=22\n", r"'port' is not one of"),
        ("a b\n", r"'b' is not one of"),
        ("a:2 slots=4\n", r"slots is specified twice"),
        ("a slots=4 max_slots=2\n", r"slots is greater than max_slots"),
        ("a user=-oProxyCommand\n", r"a single plain user name"),
        ("a:4:5\n", r"'a:4:5' on line 1 of .*hosts'"),
        ("a slots=0\n", r"'a slots=0' on line 1 of .*hosts': expected NAME"),
        ("a:0\n", r"'a:0' on line 1 of .*hosts': expected NAME"),
        ("", r"hosts' does not list any hosts"),
        ("# a\n\n", r"hosts' does not list any hosts"),
    ],
)
def test_invalid_hostfiles(text, message, tmp_path):
    path = tmp_path / "hosts"
    path.write_text(text)
    with pytest.raises(UserError, match=message):
        read_hostfile(path)


def test_unreadable_hostfiles(tmp_path):
    with pytest.raises(UserError, match=r"cannot read the hostfile '.*none': .*No such file"):
        read_hostfile(tmp_path / "none")
    (tmp_path / "bytes").write_bytes(b"\xff")
    with pytest.raises(UserError, match=r"invalid entry .* on line 1 of .*bytes'"):
        read_hostfile(tmp_path / "bytes")
    (tmp_path / "wide").write_text("a\n", "utf-16")
    with pytest.raises(UserError, match=r"wide': Not a UTF-8 text file\. Save it as UTF-8$"):
        read_hostfile(tmp_path / "wide")


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("node7", ["node7"]),
        ("a,b.c", ["a", "b.c"]),
        ("n[1-3]", ["n1", "n2", "n3"]),
        ("n[08-10,12],gpu1", ["n08", "n09", "n10", "n12", "gpu1"]),
        ("r[1-2]n[01,3]-ib", ["r1n01-ib", "r1n3-ib", "r2n01-ib", "r2n3-ib"]),
    ],
)
def test_node_names(text, names):
    assert expand_nodes(text) == names


@pytest.mark.parametrize("text", ["", "n[1-", "a,n[1,a]", "n[1-2-3]", "n]1"])
def test_invalid_node_names(text):
    with pytest.raises(
        UserError, match=r"SLURM_JOB_NODELIST=.*expected a node list such as n\[1-4\]"
    ):
        expand_nodes(text)


def test_counts():
    assert expand_counts("2(x3),1", "X", 4) == (2, 2, 2, 1)
    assert expand_counts("72", "X", 1) == (72,)
    assert expand_counts("2(x1),1", "X", 2) == (2, 1)
    for text in ("2(3)", "2,1"):
        with pytest.raises(
            UserError, match=r"^cannot parse X=.* each of the 3 hosts, .* such as 2"
        ):
            expand_counts(text, "X", 3)


def test_slurm():
    found = find_allocation(SLURM)
    assert found is not None
    assert (found.scheduler, found.job, found.slots) == ("Slurm", "12", 7)
    assert found.hosts == (Host("n1", 2), Host("n2", 2), Host("n3", 2), Host("n4", 1))
    assert found.cores == (8, 8, 8, 4)


def test_slurm_with_few_variables():
    found = find_allocation({"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "a,b"})
    assert found == Allocation("Slurm", "1", (Host("a", 1), Host("b", 1)), (), tasks_given=False)
    assert found.cores_per_process(found.hosts) is None
    assert find_allocation({"SLURM_JOB_NODELIST": "a"}) is None
    assert find_allocation({}) is None


def test_a_heterogeneous_job_is_refused():
    # In salloc there is no list of all nodes; in sbatch it is that of the first part.
    for environment in ({"SLURM_JOB_ID": "12"}, SLURM):
        message = (
            r"Slurm job 12 is a heterogeneous job with 2 components, .* Request all tasks in a "
            r"single"
        )
        with pytest.raises(UserError, match=message):
            find_allocation(environment | {"SLURM_HET_SIZE": "2"})
    assert find_allocation(SLURM | {"SLURM_HET_SIZE": "1"}) is not None


def test_cpus_per_task_limits_the_cores():
    found = find_allocation(SLURM | {"SLURM_CPUS_PER_TASK": "3"})
    assert found.cores_per_process(found.hosts) == 3


def test_the_hosts_that_are_used_are_filled_in_order():
    found = find_allocation(SLURM)
    assert found.hosts_for(3) == (Host("n1", 2), Host("n2", 1))
    assert found.cores_per_process(found.hosts_for(3)) == 4
    assert found.hosts_for(7) == found.hosts
    # Further workers take the cores of the tasks.
    assert [host.slots for host in found.hosts_for(14)] == [4, 4, 4, 2]
    with pytest.raises(
        UserError, match=r"29 workers, but Slurm job 12 has only 28 slots\. Use -n 28, or"
    ):
        found.hosts_for(29)


def test_without_a_requested_number_of_tasks_each_core_takes_one():
    found = find_allocation(
        {
            "SLURM_JOB_ID": "12",
            "SLURM_JOB_NODELIST": "n[1-2]",
            "SLURM_TASKS_PER_NODE": "1(x2)",
            "SLURM_JOB_CPUS_PER_NODE": "4(x2)",
        }
    )
    assert found.slots == 2
    assert found.hosts_for(6) == (Host("n1", 3), Host("n2", 3))
    with pytest.raises(UserError, match=r"9 workers, but Slurm job 12 has only 8 slots"):
        found.hosts_for(9)


def test_lsf_host_file(tmp_path):
    (tmp_path / "hosts").write_text("a\na\nb\n")
    environment = {
        "LSB_JOBID": "7",
        "LSB_DJOB_HOSTFILE": str(tmp_path / "hosts"),
    }
    assert find_allocation(environment) == Allocation("LSF", "7", (Host("a", 2), Host("b", 1)))


def test_pbs(tmp_path):
    file = tmp_path / "nodes"
    file.write_text("a\nb\na\n")
    environment = {"PBS_JOBID": "9.server", "PBS_NODEFILE": str(file)}
    assert find_allocation(environment) == Allocation(
        "PBS", "9.server", (Host("a", 2), Host("b", 1))
    )
    found = find_allocation(environment | {"NCPUS": "4"})
    assert found.slots == 3
    assert found.hosts_for(6) == (Host("a", 4), Host("b", 2))
    file.write_text("\n")
    with pytest.raises(UserError, match=r"PBS_NODEFILE points to does not list any hosts.*--hosts"):
        find_allocation(environment)
    file.unlink()
    with pytest.raises(UserError, match=r"cannot read .* PBS_NODEFILE points to: .*No such"):
        find_allocation(environment)


def test_several_launchers_under_srun_are_refused():
    with pytest.raises(UserError, match=r"srun started 4 copies of this command.* without srun"):
        refuse_inside_srun({"SLURM_STEP_NUM_TASKS": "4"})
    refuse_inside_srun({"SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "1"})
    refuse_inside_srun({"SLURM_STEP_NUM_TASKS": "1"})
    refuse_inside_srun({})
    for name in ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE"):
        with pytest.raises(UserError, match=r"mpirun started 2 copies of this command.* without"):
            refuse_inside_srun({name: "2"})


class TestLayer:
    def test_one_worker_per_slot(self, slurm):
        slurm()
        assert allocation_layer([{}], {}) == {"launch": {"workers": 7}}

    def test_servers_use_slots_too(self, slurm):
        slurm()
        one, two = ({"launch": {"servers": count}} for count in (1, 2))
        assert allocation_layer([one, {}], {}) == {"launch": {"workers": 6}}
        assert allocation_layer([one, two], {}) == {"launch": {"workers": 5}}
        assert allocation_layer([{}], two) == {"launch": {"workers": 5}}
        message = (
            r"servers=7 leaves no slot for a worker, .* Slurm job 12 has only 7 slots\. Use fewer"
        )
        with pytest.raises(UserError, match=message):
            allocation_layer([{"launch": {"servers": 7}}], {})

    def test_explicit_settings_override_the_allocation(self, slurm):
        slurm()
        devices = ({"devices": ["cuda:0"]}, {"devices": ["cuda", "cpu"]})
        for asked in ({"workers": 2}, {"hosts": ["a"]}, {"hostfile": "f"}, *devices):
            assert allocation_layer([{}, {"launch": asked}], {}) == {}

    def test_a_device_name_without_a_number_does_not_set_the_number_of_workers(self, slurm):
        slurm()
        seven = {"launch": {"workers": 7}}
        assert allocation_layer([{"launch": {"devices": ["cuda"]}}], {}) == seven
        # A mistake in a file is reported later.
        for devices in (["cuda", 1], "cuda", 3):
            assert allocation_layer([{"launch": {"devices": devices}}], {}) == seven

    def test_a_resumed_run_uses_the_current_allocation(self, slurm):
        slurm()
        before = {"launch": {"workers": 2, "hosts": []}}
        assert allocation_layer([{}], before) == {"launch": {"workers": 7}}
        assert allocation_layer([{}], {"launch": {"hosts": ["a"]}}) == {}


class TestPlace:
    def test_workers_are_placed_where_they_are_allocated(self, slurm):
        slurm()
        placed = place(Launch(workers=7))
        assert [host.slots for host in placed.hosts] == [2, 2, 2, 1]
        assert (placed.threads, placed.fits) == (4, True)

    def test_unknown_hosts_are_assumed_to_have_the_cores_of_this_one(self, slurm, monkeypatch):
        monkeypatch.setattr(placement, "count_cores", lambda: 6)
        slurm(SLURM_JOB_CPUS_PER_NODE="")
        assert place(Launch(workers=7)).threads == 3

    def test_a_spare_slot_gets_a_server(self, slurm):
        slurm()
        assert place(Launch(workers=6), has_servers=True).servers == 1
        assert place(Launch(workers=7), has_servers=True).servers == 0
        slurm(SLURM_CPUS_PER_TASK="1")
        message = r"7 workers and 1 server, but Slurm job 12 has only 7 slots\. Use -n 6,"
        with pytest.raises(UserError, match=message):
            place(Launch(workers=7, servers=1), has_servers=True)


WHOLE = {"SLURM_NTASKS": None, "SLURM_TASKS_PER_NODE": "32(x2)"}
ONE_EACH = {"SLURM_NTASKS": None, "SLURM_TASKS_PER_NODE": "1(x2)", "SLURM_CPUS_PER_TASK": "16"}
UNEVEN = {"SLURM_NTASKS": "8", "SLURM_TASKS_PER_NODE": "7,1", "SLURM_JOB_CPUS_PER_NODE": "7,1"}


def tasks(count, each):
    """The variables of `sbatch --nodes=2 --ntasks=COUNT --ntasks-per-node=EACH`."""
    per_node = {"SLURM_TASKS_PER_NODE": f"{each}(x2)", "SLURM_NTASKS_PER_NODE": str(each)}
    return per_node | {"SLURM_NTASKS": count and str(count)}


class TestGpus:
    @pytest.fixture
    def placed(self, slurm):
        """placed(variables, options): the placement on two nodes with 32 cores and 4 GPUs each."""

        def run(variables, **options):
            nodes = {"SLURM_JOB_NODELIST": "n[1-2]", "SLURM_JOB_CPUS_PER_NODE": "32(x2)"}
            slurm(**(nodes | {"SLURM_GPUS_ON_NODE": "4"} | variables))
            asked = launch_layer(options)
            allocated = allocation_layer([{"launch": asked}], {}).get("launch", {})
            return place(Launch(**(allocated | asked)))

        return run

    @pytest.mark.parametrize(
        ("variables", "options", "counts", "threads"),
        [
            (WHOLE, {}, [4, 4], 8),
            (WHOLE, {"devices": "cuda"}, [4, 4], 8),
            (WHOLE, {"devices": "cpu"}, [32, 32], 1),
            (WHOLE, {"workers": 6}, [4, 2], 8),
            (WHOLE, {"workers": 12}, [6, 6], 5),
            (WHOLE, {"servers": 1}, [4, 5], 6),
            (WHOLE, {"per_node": 2}, [2, 2], 16),
            (WHOLE | {"SLURM_GPUS_ON_NODE": None}, {"per_node": 2, "servers": 1}, [2, 3], 10),
            (ONE_EACH, {}, [4, 4], 4),
            (ONE_EACH, {"per_node": 4}, [4, 4], 4),
            (tasks(None, 2), {}, [2, 2], 16),
            (tasks(2, 1), {"per_node": 4}, [4, 4], 8),
            (tasks(16, 8), {"workers": 8}, [4, 4], 8),
            (tasks(4, 4), {}, [2, 2], 16),
            (tasks(9, 5), {"servers": 1}, [4, 5], 6),
        ],
    )
    def test_workers_follow_them(self, placed, variables, options, counts, threads):
        found = placed(variables, **options)
        assert [host.slots for host in found.hosts] == counts
        assert (found.workers, found.threads) == (sum(counts) - found.servers, threads)
        assert found.warning == ""

    def test_slurm_is_asked_for_those_of_each_node(self, placed, monkeypatch):
        monkeypatch.setattr(slurm_gpus, "_ask_slurm", {"12": {"n1": 4, "n2": 2}}.get)
        found = placed(WHOLE | {"SLURM_CLUSTER_NAME": "c"})
        assert (found.hosts, found.gpus) == ((Host("n1", 4), Host("n2", 2)), (4, 2))

    @pytest.mark.parametrize(
        ("visible", "workers"), [("2", 1), ("2,3", 2), ("", 1), ("0,1,2,3", 4)]
    )
    def test_a_job_script_may_choose_some(self, placed, visible, workers):
        node = {"SLURM_JOB_NODELIST": "n1", "SLURM_JOB_CPUS_PER_NODE": "16"}
        job = ONE_EACH | node | {"SLURM_TASKS_PER_NODE": "1", "CUDA_VISIBLE_DEVICES": visible}
        assert placed(job | {"SLURMD_NODENAME": "n1"}).workers == workers
        # On a login node, the variable is about other GPUs.
        assert placed(job | {"SLURMD_NODENAME": None}).workers == 4

    def test_waste_is_reported(self, placed):
        assert placed(UNEVEN).warning.startswith(
            "7 workers on n1 share 4 GPUs, while 3 of the job's GPUs on other hosts are idle. "
            "Request"
        )
        assert placed(UNEVEN, devices="cpu").warning == ""
        assert placed(UNEVEN, per_node=4).hosts == (Host("n1", 7), Host("n2", 1))
        with pytest.raises(
            UserError, match=r"10 workers, but Slurm job 12 has only 8 slots\. Use -n 8"
        ):
            placed(UNEVEN, per_node=5)
        one_core = placed(ONE_EACH | {"SLURM_CPUS_PER_TASK": "1"})
        assert one_core.warning.startswith("4 workers on n1 share 1 core. Request more CPU cores")

    def test_the_task_of_a_shell_is_no_number_of_workers(self, placed):
        shell = {"SLURM_JOB_NODELIST": "n1", "SLURM_JOB_CPUS_PER_NODE": "2", "SLURM_PTY_PORT": "1"}
        shell |= {"SLURM_NTASKS": "1", "SLURM_TASKS_PER_NODE": "1", "SLURM_CPUS_PER_TASK": "2"}
        assert placed(shell | {"SLURM_GPUS_ON_NODE": "2"}).workers == 2
        without = shell | {"SLURM_GPUS_ON_NODE": None}
        assert placed(without).workers == 1
        assert placed(without, workers=2).hosts == (Host("n1", 2),)
