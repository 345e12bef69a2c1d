"""`arignote train` on GPUs: it computes what CPUs compute, resumes exactly, and seldom waits."""

import json
import os
from pathlib import Path

import pytest

from arignote.engine.faults import VARIABLE, Fault, write_plan

AWARE = {"machine": {"is_cuda_aware": True}}
WITH_BF16 = {"train.precision": "auto", "machine": {"capability": [8, 0]}}
NO_DELAY = {"PYTORCH_STAND_IN_DELAY_MS": "0"}
SYNCHRONIZED = {"run.model": "Normalized", "train.batch_norm": "synchronized"}
NCCL_ERROR = (
    "NCCL error in: NCCLUtils.cpp:94, unhandled system error\nLast error:\nno route to host"
)
QUICK = {
    "default": {},
    "two buckets": {"run.model": "Wide", "train.steps": 4},
    "sharded": {"run.rule": "bsp:sharded=on", "optimizer.name": "adam"},
    "asa": {"run.exchange": "asa", "run.rule": "bsp:overlap=on"},
    "asa:fp16 on the device": {"run.exchange": "asa:fp16", **AWARE},
    "synchronized batch norm": SYNCHRONIZED,
    "recurrent": {"run.model": "Recurrent", "run.rule": "easgd-sync:period=2"},
    "recurrent, by default": {"run.model": "RecurrentWithDropout", "train.steps": 4, **WITH_BF16},
    "pooled": {"run.model": "Pooled", "train.steps": 4},
    "two levels": {"run.rule": "bsp/streaming-diloco:period=4,fragments=2"},
    "trickle": {"run.rule": "trickle:one_in=3,delay=2"},
    "numpy": {"run.model": "InNumPy", "run.rule": "local-sgd:period=2"},
    "one worker on a CPU": {"launch.devices": ["cuda", "cpu"]},
    "nccl fails": {"machine": {"nccl_error": NCCL_ERROR}},
    "only nccl, and it fails": {"run.exchange": "nccl", "machine": {"nccl_error": NCCL_ERROR}},
}
PERIODIC = ("local-sgd", "post-local", "slowmo", "diloco", "sparseloco", "easgd-sync", "swap")
SLOW = {
    "asa on the device": {"run.exchange": "asa", **AWARE},
    "allreduce on the device": {"run.exchange": "allreduce", **AWARE},
    "powersgd": {"run.exchange": "nccl:powersgd,rank=2"},
    "gossip": {"run.rule": "sgp"},
    "parameter server": {"run.rule": "easgd:period=2"},
    "gan": {"run.model": "lsgan-digits", "run.rule": "local-sgd:period=2", "train.steps": 4},
    "ipc": {"run.exchange": "ipc", "run.rule": "bsp:overlap=on"},
    **{rule: {"run.rule": f"{rule}:period=2"} for rule in PERIODIC},
    **{rule: {"run.rule": rule} for rule in ("asgd", "gosgd", "adpsgd", "bsp:delay=1")},
    "streaming-diloco": {"run.rule": "streaming-diloco:period=4,fragments=2,delay=1"},
    "trickle with slices": {"run.rule": "trickle:one_in=3,delay=2,slices=on"},
    "trickle, recurrent": {"run.rule": "trickle:one_in=3,delay=1", "run.model": "Recurrent"},
    "weights": {"run.rule": "bsp:scheme=weights", "run.model": "Normalized"},
    **{
        f"through the host: {way}": {"run.exchange": way}
        for way in ("shm", "hier", "ring", "allreduce", "asa:int8", "asa:powersgd,rank=2")
    },
    "asa:bf16 on the device": {"run.exchange": "asa:bf16", "run.rule": "bsp:overlap=on", **AWARE},
    "asa:powersgd on the device": {"run.exchange": "asa:powersgd,rank=2", **AWARE},
    "sharded asa on the device": {"run.exchange": "asa", "run.rule": "bsp:sharded=on", **AWARE},
    "sharded ipc": {"run.exchange": "ipc", "run.rule": "bsp:sharded=on", "train.clip_norm": 0.1},
    "clipped and weighted": {"run.model": "Weighted", "train.clip_norm": 0.1},
    "muon": {"optimizer.name": "muon", "optimizer.learning_rate": 1e-3},
    "bf16": WITH_BF16,
    "recurrent, bf16": {"run.model": "Recurrent", "train.precision": "bf16"},
    "fp16": {"train.precision": "fp16"},
    "logical workers": {"run.model": "Normalized", "train.logical_workers": 5},
    "recurrent, bsp": {"run.model": "Recurrent"},
    "recurrent, late": {"run.model": "Recurrent", "run.rule": "bsp:delay=1"},
    "synchronized, with a thread": {**SYNCHRONIZED, "run.rule": "bsp:overlap=on"},
    "synchronized, by MPI": {**SYNCHRONIZED, "run.exchange": "allreduce", **AWARE},
    "lossy, one worker on a CPU": {"launch.devices": ["cpu", "cuda"], "run.exchange": "asa:fp16"},
}
ASYNCHRONOUS = ("parameter server", "asgd", "gosgd", "adpsgd")
ONLY_SIMULATED = ("nccl fails", "only nccl, and it fails")
ROUNDED = (
    "bf16",
    "recurrent, bf16",
    "fp16",
    "muon",
    "gan",
    "sparseloco",
    "through the host: asa:int8",
)
"""Here the last bit of one value may decide about a larger change."""


def cases(*names):
    slow = pytest.mark.slow
    return [pytest.param(name, marks=[slow] if name in SLOW else []) for name in names]


def result(gpus, name):
    if gpus.count < 2:
        pytest.skip("this needs two GPUs")
    together = {key: QUICK[key] for key in QUICK if gpus.is_simulated or key not in ONLY_SIMULATED}
    if name in SLOW:
        # A job takes a few cases, so that it ends in time on a busy machine.
        start = list(SLOW).index(name) // 10 * 10
        together = dict(list(SLOW.items())[start : start + 10])
    return gpus.job(2, "training.py", json.dumps(together))[name]


@pytest.mark.parametrize("name", cases(*(n for n in QUICK | SLOW if n not in ONLY_SIMULATED)))
def test_it_trains_as_cpus_do_and_resumes(gpus, name):
    found = result(gpus, name)
    assert found.get("finite"), found
    assert found["on_gpu"] == (name not in ("numpy", "lossy, one worker on a CPU"))
    if name not in ASYNCHRONOUS:
        assert found["resumes"]
        # CUDA's generator draws another dropout than the CPU's.
        draws = name == "recurrent, by default" and not gpus.is_simulated
        is_exact = gpus.are_cpus and name not in ROUNDED and not draws
        assert found["difference"] < (1e-5 if is_exact else 2e-2)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
def test_other_numbers_of_workers(real, workers):
    names = ("default", "sharded", "ipc", "asa:fp16 on the device", "synchronized batch norm")
    chosen = {name: (QUICK | SLOW)[name] for name in names}
    for name, found in real.job(workers, "training.py", json.dumps(chosen)).items():
        assert found["resumes"], name
        assert found["difference"] < (1e-5 if real.are_cpus else 2e-2), name


def test_the_defaults(gpus):
    found = result(gpus, "two buckets")
    assert (found["exchange"], found["fused"]) == ("nccl:fp32", True)
    assert found["update"].startswith("gradients are exchanged during the backward pass")
    assert found["validation_batch_size"] == 8
    assert found["phases"]["calc"] > 0


def test_recurrent_layers_stay_in_fp32_and_draw_their_dropout_from_the_generator(gpus):
    found = result(gpus, "recurrent, by default")
    assert (found["precision"], found["warnings"]) == ("fp32", [])
    if gpus.is_simulated:
        assert found["generators set"] == 1
        assert result(gpus, "recurrent")["generators set"] == 0


@pytest.mark.slow
def test_recurrent_layers_in_bf16_get_a_warning(gpus):
    [warning] = result(gpus, "recurrent, bf16")["warnings"]
    assert "in float16 without loss scaling" in warning


# One wait reads the loss. Each further one precedes a call of MPI.
WAITS = {
    **dict.fromkeys(("default", "two buckets", "sharded", "powersgd", "bf16"), 1),
    **dict.fromkeys(("synchronized batch norm", "clipped and weighted", "recurrent, bsp"), 1),
    **dict.fromkeys(
        (f"through the host: {way}" for way in ("shm", "hier", "ring", "allreduce")), 2
    ),
    **dict.fromkeys((f"{way} on the device" for way in ("asa", "asa:fp16", "asa:bf16")), 3),
    "asa": 2,
    "allreduce on the device": 2,
    "ipc": 3,
    "asa:powersgd on the device": 5,
    # Two layers, with two sums in forward and one in backward.
    "synchronized, by MPI": 8,
}


@pytest.mark.parametrize("name", cases(*WAITS))
def test_waits_in_a_step(gpus, name):
    if not gpus.are_cpus:
        pytest.skip("real GPUs do not count the waits")
    assert result(gpus, name)["waits"] == WAITS[name]


@pytest.mark.simulated_gpu
@pytest.mark.parametrize("name", cases(*WAITS))
def test_copies_in_a_step(simulated, name):
    found, vectors = result(simulated, name), name == "asa" or name.startswith("through the host")
    # The loss with its terms and the like, or the statistics of batch norm, take a few more bytes.
    few = {"synchronized, by MPI": 700, "clipped and weighted": 40}.get(name, 32)
    assert 0 < found["bytes to host"] - vectors * found["bytes"] <= few


def test_no_thread_touches_another_gpu(gpus):
    assert result(gpus, "two buckets")["contexts"] == [[0], [1]]


@pytest.mark.simulated_gpu
@pytest.mark.parametrize("name", ["two levels", "synchronized batch norm"])
def test_nccl_is_not_called_by_two_threads_at_once(simulated, name):
    assert result(simulated, name)["nccl_threads"] == 1


@pytest.mark.simulated_gpu
def test_if_nccl_fails_auto_goes_on_and_says_why(simulated):
    found = result(simulated, "nccl fails")
    assert (found["exchange"], found["resumes"]) == ("ipc:fp32", True)
    for text in (found["refused"]["nccl"], result(simulated, "only nccl, and it fails")["error"]):
        assert text.startswith("NCCL failed to initialize on worker 0 ")
        assert "unhandled system error Last error: no route to host. Set NCCL_DEBUG" in text


@pytest.mark.simulated_gpu
@pytest.mark.slow
@pytest.mark.parametrize("name", ["default", "asa"])
def test_the_simulation_notices_missing_waits(simulated, name):
    case = {name: QUICK[name] | {"train.on_nan": "continue"}}
    found = simulated.job(2, "training.py", json.dumps(case), ARIGNOTE_SIMULATED_GPU_SKIP_WAITS="1")
    assert found[name]["exchange"] == {"default": "nccl:fp32", "asa": "asa:fp32"}[name]
    assert not found[name]["difference"] < 1e-3


@pytest.mark.cold
def test_the_main_job(real):
    done = real.arignote("train", "digits-cnn", "-n", "2", "--out", "main", **NO_DELAY)
    assert (done.returncode, done.stderr) == (0, "")
    assert real.count < 2 or ("cuda:1" in done.stdout and "nccl:fp32" in done.stdout)
    summary = json.loads((real.folder / "main/summary.json").read_text())
    assert summary["metrics"]["accuracy"] >= 0.98


@pytest.mark.slow
def test_recovery_with_default_settings(real):
    """Through the launcher, the fork server, loaders and the state in memory."""
    train = ("train", "digits-cnn", "-n", "2", "--epochs", "2", "--set", "train.deterministic=true")
    write_plan(real.folder, [Fault(0, 1, 30, "update", "before", "kill")])
    ends = []
    for folder, faults in (("calm", {}), ("killed", {VARIABLE: str(real.folder)})):
        done = real.arignote(*train, "--loaders", "1", "--out", folder, **faults)
        assert done.returncode == 0, done.stderr
        assert real.count < 2 or "cuda:1" in done.stdout
        ends.append(json.loads((real.folder / folder / "summary.json").read_text()))
    assert '"restart"' in (real.folder / "killed" / "events.jsonl").read_text()
    assert ends[0]["weights_sha256"] == ends[1]["weights_sha256"]


@pytest.mark.slow
def test_the_doctor_trains_over_every_route_and_with_the_defaults(real):
    command = ("doctor", "--train", "-n", "2", "--json")
    paths = [str(Path(__file__).with_name("short_timing")), os.environ.get("PYTHONPATH")]
    variables = {"PYTHONPATH": os.pathsep.join(filter(None, paths))} if real.are_cpus else {}
    done = real.arignote(*command, **NO_DELAY, **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads(done.stdout)
    routes, runs = found["routes"], found["runs"]
    assert found["machines"]["precision"] == "bf16" or not real.are_cpus
    assert "during the backward pass" in runs["train"]["how"]
    assert runs["train with a restart"]["how"] == "from the copy in memory"
    assert runs["trickle"]["difference"] < 1e-2 and "fused AdamW" in runs["trickle"]["how"]
    assert runs["a DDP script"]["difference"] < 1e-2
    assert runs["auto after switching to trickle"]["how"].endswith("with trickle")
    assert {"qsgd's kernels on localhost, cuda:0", "auto with qsgd"} <= runs.keys()
    tried = {route for route, found in routes.items() if found.get("resumes")}
    assert tried | {"nccl"} == routes.keys()
    assert "nccl" in tried or real.count < 2
