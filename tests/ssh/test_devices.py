"""What a run says about the hosts' GPUs and their torch, at its start and after a failure."""

from types import SimpleNamespace

import pytest

from arignote.base import failure, topology, wording
from arignote.comm.nccl_setup import advice_for_wait
from arignote.launch_common.gpu_advice import for_error
from arignote.launch_common.hosts import Host
from arignote.session.changed_batches import ChangedBatches
from arignote.ssh import checks
from arignote.ssh.console import Console
from arignote.ssh.facts import collect
from arignote.ssh.python.differences import Differences

BIG, SMALL = "NVIDIA GeForce RTX 4090", "NVIDIA GeForce RTX 3060"
FULL = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB"
RULE = {"ARIGNOTE_RULE": "auto"}
TWO = [Host("localhost", 1), Host("b", 1)]


@pytest.fixture(scope="module")
def host():
    facts = collect(counts_gpus=False, is_remote=True)
    facts = facts._replace(cuda="", driver="", compiler_problem="", gpu_problem="")

    def make(name="b", **changes):
        own = facts._replace(**changes)
        return SimpleNamespace(name=name, is_remote=name != "localhost", python="py", facts=own)

    return make


@pytest.mark.parametrize(
    ("names", "visible", "workers", "devices", "said"),
    [
        ([], 0, 2, [], "CPU"),
        ([BIG, BIG], 2, 2, [], "RTX 4090"),
        ([BIG, SMALL], 2, 2, [], "RTX 4090 and RTX 3060"),
        ([BIG, SMALL], 1, 2, [], "RTX 4090 or RTX 3060"),
        ([BIG], 1, 1, ["cpu"], "CPU"),
        ([BIG], 1, 2, ["cuda:0", "cpu"], "RTX 4090 and CPU"),
        ([BIG], 1, 2, ["cuda:0"], "RTX 4090"),
        ([], 1, 1, [], "GPU"),
    ],
)
def test_the_devices_of_a_host(host, names, visible, workers, devices, said):
    facts = host(gpu_names=names, visible_gpus=visible).facts
    assert checks.devices_of(facts, range(workers), devices) == said


def test_the_devices_stay_in_the_starting_line_however_long_it_gets():
    workers = [(f"node{number}", 2, "RTX 3060") for number in range(12)]
    (line,) = wording.starting(workers, "through an ssh tunnel, because " + "x" * 80)
    names = ", ".join(name for name, _, _ in workers)
    assert line.startswith(f"starting 24 workers: 2 each on {names} (RTX 3060)")
    assert "connect through an ssh tunnel" in line


def test_a_gpu_beside_a_torch_for_cpus_stays_idle(host, monkeypatch, tmp_path):
    (driver := tmp_path / "version").write_text("NVRM version: 580.65.06")
    monkeypatch.setattr(topology, "_DRIVER", driver)
    monkeypatch.setattr(topology, "torch_build", lambda: topology.TorchBuild("2+cpu", "", ""))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    idle = host(gpu_problem=collect(counts_gpus=True, is_remote=True).gpu_problem)
    for runs_copy, advice in ((False, "pytorch.org"), (True, "a CUDA build of torch locally")):
        (line,) = checks.about_gpus(idle, runs_copy=runs_copy)
        assert line.startswith("the GPU on b will not be used") and advice in line
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert collect(counts_gpus=True, is_remote=True).gpu_problem == ""


def test_the_torch_of_a_machine_that_only_launches_does_not_count(host):
    a, b, older = host("a", torch="9.1.0"), host("b", torch="9.1.2+cu130"), host("c", torch="9.0")
    assert checks.torch_mismatches([a, b], ()) == {}
    (line,) = checks.torch_mismatches([a, older], ()).values()
    assert (
        "c has torch 9.0, but a has torch 9.1.0" in line
        and "torch==9.1.0" in line
        and "copy" not in line
    )
    assert (
        "Install torch==9.1.0 locally"
        in checks.torch_mismatches([host("bare"), a], ["bare"])["bare"]
    )
    assert "but the local host has" in checks.torch_mismatches([host("localhost"), a], ())["a"]
    for with_torch in (True, False):
        differences = Differences()
        differences.compare("a", a.facts.packages | {"torch": "9.1.0"}, with_torch=with_torch)
        assert bool(differences.lines()) == with_torch


@pytest.mark.parametrize(
    ("packages", "command"), [({"pip": "26"}, "py -m pip"), ({}, "uv pip install --python py")]
)
def test_the_advice_names_an_installer_that_the_host_has(host, packages, command):
    hosts = [host("localhost"), host(torch="9.1.0", packages=packages)]
    assert command in checks.torch_mismatches(hosts, ())["b"]


def test_a_lack_of_memory_gets_shares_only_if_another_card_may_have_room():
    assert for_error(FULL, 1, TWO, RULE).endswith(
        "add --shares 2,1 to give the other workers a larger share of each batch."
    )
    assert "add --shares 2,1 to" in for_error(FULL, 1, [Host("localhost", 2)], RULE)
    assert "add --rule auto --shares 1,2 to" in for_error(FULL, 0, TWO, {})
    given = for_error(FULL, 1, TWO, RULE | {"ARIGNOTE_SHARES": "2,1"})
    assert (
        given.endswith("lower this worker's value in the --shares option.")
        and "add --" not in given
    )
    everywhere = for_error(FULL, 1, TWO, RULE, full=["localhost"])
    assert "Reduce the per-device batch size" in everywhere and "shares" not in everywhere
    assert for_error("MemoryError", 1, TWO, RULE) == ""


def test_after_a_hand_over_a_lack_of_memory_names_qsgd(monkeypatch):
    monkeypatch.setattr(failure, "advice", "auto has handed over, which --rule qsgd avoids")
    assert "--rule qsgd" in failure.describe(RuntimeError(FULL), 1).text().splitlines()[-1]
    assert failure.describe(RuntimeError("other"), 1).likely_cause == ""


@pytest.mark.parametrize("rank", [0, 1])
def test_a_lack_of_memory_is_blamed_on_the_shares_only_if_the_batch_has_grown(monkeypatch, rank):
    for name in ("likely_cause", "memory_cause"):
        monkeypatch.setattr(failure, name, "")
    ChangedBatches("--shares 2,1", rank).note_division((8, 4))
    cause = failure.describe(RuntimeError(FULL), rank).likely_cause
    assert cause == "" if rank else "increased this worker's batch size to 8," in cause
    assert "leave out the shares" in failure.describe(RuntimeError("other"), rank).likely_cause


def test_the_global_rank_as_a_device_gets_advice():
    error = "torch.AcceleratorError: CUDA error: invalid device ordinal"
    assert "LOCAL_RANK" in for_error(error, 1, TWO, RULE)
    assert "Pass b:1" in for_error(error, 2, [TWO[0], Host("b", 2)], RULE, gpus=1)
    assert for_error(error, 0, TWO, RULE) == ""


def test_the_global_rank_in_device_ids_gets_advice():
    error = "IndexError: list index out of range"
    frame = '  File "/site/torch/nn/parallel/_functions.py", line 136, in _get_stream\n'
    traceback = f"{frame}    if _streams[device.index] is None:\n       ~~~~^^^^\n{error}\n"
    assert "LOCAL_RANK" in for_error(error, 1, TWO, RULE, traceback=traceback)
    assert "LOCAL_RANK" in for_error(traceback, 1, TWO, RULE)
    of_script = traceback.replace(frame, '  File "train.py", line 3, in main\n')
    assert for_error(error, 1, TWO, RULE, traceback=of_script) == ""


@pytest.mark.parametrize(
    "error",
    [
        "ValueError: device_id cuda:1 is out of range. Please use a device index less than",
        "Attempting to deserialize object on CUDA device 1 but torch.cuda.device_count() is 1",
    ],
)
def test_the_global_rank_as_device_id_or_map_location_gets_advice(error):
    assert "LOCAL_RANK" in for_error(error, 1, TWO, RULE)


def test_a_lost_peer_may_pass_under_nccl_too():
    error = RuntimeError("NCCL error: remote process exited or there was a network error")
    assert failure.describe(error, 0).may_pass


LOST = b"NCCL error: remote process exited or there was a network error\n"
STACKS = {
    "watchdog": b"[rank0]:[E102 1.0 ProcessGroupNCCL.cpp:9] " + LOST,
    "store": b"[rank0]:[W102 1.0 TCPStore.cpp:9] recvValue failed\nException raised from recv\n",
    "exception": b"[rank0]: Traceback (most recent call last):\n[rank0]: DistBackendError: " + LOST,
    "own": b"[rank0]: Traceback (most recent call last):\n[rank0]: KeyError: 3\n",
}


@pytest.mark.parametrize("culprit", [0, 1, None])
@pytest.mark.parametrize("kind", STACKS)
@pytest.mark.parametrize("hold", ["holds_errors", "holds_stack"])
def test_a_stack_is_hidden_if_another_worker_has_caused_it(capsys, culprit, kind, hold):
    now = [0.0]
    console = Console(lambda: now[0])
    console.printed("a", 0, 2, b"loss\n" + STACKS[kind])
    console.printed("a", 0, 2, b"[rank0]: frame #0: c10::Error\n")
    console.refresh()
    assert "".join(capsys.readouterr()) == "loss\n"
    setattr(console, hold, culprit is not None)
    now[0] = 60.0
    console.refresh()
    console.finish(lambda _, rank: rank == culprit)
    assert ("frame #0" in "".join(capsys.readouterr())) == (culprit != 1 or kind == "own")


def test_what_the_script_prints_after_a_hidden_traceback_is_shown(capsys):
    console = Console()
    console.printed("a", 0, 2, STACKS["store"] + STACKS["exception"] + b"saved\n" + STACKS["own"])
    console.finish(lambda _, rank: rank == 1)
    assert "".join(capsys.readouterr()) == "saved\n" + STACKS["own"].decode()


def test_the_advice_for_nccl_leaves_out_what_was_tried(monkeypatch):
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    advice = advice_for_wait(SimpleNamespace(host_count=2))
    assert "NCCL_IB_DISABLE=1" in advice and "P2P" not in advice


@pytest.mark.parametrize(("text", "is_late"), [(LOST, True), (b"double free\n", False)])
def test_an_abort_after_the_end_of_another_worker_gets_no_advice_to_restart(site, text, is_late):
    script = f"""
ended = os.path.join(os.environ["HOMES"], "pid")
if rank:
    os.symlink(f"/proc/{{os.getpid()}}", ended)
    sys.exit()
while not os.path.islink(ended) or os.path.exists(ended):
    time.sleep(0.1)
os.write(2, {text!r})
os.abort()
"""
    _, err = site.run(script, code=1)
    last = err.splitlines()[-1]
    assert ("after worker 1 had exited" in last) == is_late and ("--restarts" in last) != is_late


def test_the_advice_follows_the_traceback(site):
    script = f"if rank:\n    raise RuntimeError({FULL!r})\ntime.sleep(3600)"
    _, err = site.run(script, code=1)
    assert "starting 2 workers: 1 on localhost (CPU), 1 on me@b (CPU)" in err
    assert "Traceback" in err and "add --rule auto --shares 2,1 to" in err.splitlines()[-1]
