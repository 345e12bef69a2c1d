"""Scripts under torchrun and its relatives, where there is no MPI."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from drop_in_runs import DRIVER, FRAMEWORKS, PLAIN, RULES, check_against_torchrun, names
from torch_launch import TORCHRUN, free_port, run_launcher, run_workers, started_workers

TESTS = Path(__file__).parents[1]
LOOP = TESTS / "support/worker_checks/launched.py"
SCRIPTS = TESTS / "drop_in/ddp/user_scripts"
TAKEN_OVER = "to synchronize DDP"
WORKER_1 = r"worker 1 \(host \S+, pid \d+\)"


def digests(out):
    return re.findall(r"^digest .*", out, re.M)


def two_by_torchrun(*options):
    address = "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    return *TORCHRUN, "--nproc-per-node=2", *address, *options


@pytest.mark.slow
def test_the_bits_of_mpi(cli):
    variants = ["bsp", "bsp@asa:fp32", "bsp:overlap=on@ring:fp32", "local-sgd:period=4"]
    variants += ["streaming-diloco:period=8", "sgp", "trickle:one_in=8,delay=2"]
    over_mpi = cli("run", "-n", "2", "--set", "launch.threads=1", str(LOOP), "plain", *variants)
    first, second = run_workers(cli, 2, LOOP, "plain", *variants, ARIGNOTE_OUT="out")
    assert len(digests(first.stdout)) == len(variants)
    assert digests(first.stdout) == digests(over_mpi.out)
    assert second.stderr == ""
    assert "shm:fp32" in cli("watch", "out").out


def test_errors_name_their_cause(cli):
    with started_workers(cli, 2, TESTS / "support/worker_checks/without_mpi.py") as waits:
        first, second = (wait() for wait in waits)
    assert (first.returncode, second.returncode) == (3, -signal.SIGKILL), first.stderr
    no_mpi = "requires MPI, but the 2 workers were started without it .*`arignote run -n 2 SCRIPT`"
    expected = [
        f"UserError: the asynchronous rule easgd {no_mpi}",
        f'UserError: the backend "arignote" {no_mpi}',
        f"UserError: hvd.init {no_mpi}",
        "UserError: worker 0 is at step 3, worker 1 is at the records[.] All workers must make",
        rf"LostWorkerError: {WORKER_1} did not reach step 4 within 1 s \(ranks waiting there: 0\)",
        f"LostWorkerError: {WORKER_1} did not finish step 5 within 1 s",
        f"LostWorkerError: {WORKER_1} exited or lost its connection while .* at step 6",
        f"LostWorkerError: {WORKER_1} exited or lost its connection while .* at step 7",
    ]
    # In older versions of torch, gloo says that it has connected.
    lines = [line for line in first.stdout.splitlines() if not line.startswith("[Gloo]")]
    for pattern, line in zip(expected, lines, strict=True):
        assert re.match(pattern, line), line
    assert re.fullmatch(f".* waiting for {WORKER_1} at step 4 [(]since .*\n", first.stderr)


@pytest.mark.slow
def test_a_killed_worker_resumes_with_the_same_bits(cli):
    variants = "bsp", "diloco:period=4"
    whole = run_workers(cli, 2, LOOP, "plain", *variants)[0]
    resumed = run_launcher(cli, *two_by_torchrun("--max-restarts=2"), LOOP, "killed", *variants)
    assert resumed.stdout.count("resumed at step 10") == 2
    assert set(digests(resumed.stdout)) == set(digests(whole.stdout))


@pytest.mark.slow
def test_attach_in_spawned_workers(cli):
    expected = digests(run_workers(cli, 2, LOOP, "plain", "bsp")[0].stdout)
    for method in ("spawn", "fork"):
        ended = run_launcher(cli, sys.executable, LOOP, method, "bsp")
        assert (digests(ended.stdout), ended.stderr) == (expected, "")
    ended = run_launcher(cli, sys.executable, LOOP, "raises", "bsp", code=1)
    assert "ValueError: a fault of the script's own" in ended.stderr


@pytest.mark.slow
def test_containers_with_one_name_are_two_hosts(cli):
    container = "unshare", "--pid", "--fork", "--mount-proc", "--kill-child"
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this machine permits no namespaces")
    (cli.folder / "apart.py").write_text(
        "import arignote, torch\n"
        "model = torch.nn.Linear(1, 1)\n"
        "arignote.attach(model)\n"
        "model(torch.tensor([1.0 + arignote.rank()])).backward()\n"
        "print(arignote.local_rank(), model.weight.grad.item())\n"
    )
    ended = run_workers(cli, 2, "apart.py", prefixes={1: container})
    assert [one.stdout for one in ended] == ["0 1.5\n"] * 2


@pytest.mark.slow
def test_every_synchronous_rule_in_a_ddp_script(cli):
    periodic = ("slowmo", "post-local", "sparseloco", "easgd-sync", "swap", "bsp/diloco")
    rules = [f"{rule}:period=4" for rule in periodic]
    rules += ["streaming-diloco:period=8", "sgp", "bsp:scheme=weights", "trickle"]
    run_workers(cli, 2, SCRIPTS / "peculiar.py", *rules, ARIGNOTE_RULE="bsp")


@pytest.mark.slow
def test_ddp_scripts_end_with_the_weights_of_ddp(cli):
    jobs = names(RULES, PLAIN) + names(["bsp"], FRAMEWORKS[:1])
    ended = run_launcher(cli, *two_by_torchrun(), DRIVER, *jobs, ARIGNOTE_RULE="bsp")
    assert ended.stderr.count(TAKEN_OVER) >= len(jobs)
    check_against_torchrun(cli.folder, cli.environment, 2, jobs)


SPAWNED = """
import os, torch, torch.distributed as dist

def train(rank):
    address = f"tcp://127.0.0.1:{os.environ.pop('MASTER_PORT')}"
    dist.init_process_group("gloo", address, rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    model(torch.tensor([1.0 + rank])).backward()
    assert model.module.weight.grad == 1.5
    dist.destroy_process_group()

if __name__ == "__main__":
    torch.multiprocessing.spawn(train, nprocs=2)
"""
LIGHTNING = """
import lightning, torch

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch):
        return self.weight * (1 + self.global_rank)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)

module = Module()
trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=2, logger=False)
trainer.fit(module, torch.utils.data.DataLoader(torch.zeros(8)))
assert module.weight == -3
"""


@pytest.mark.slow
@pytest.mark.parametrize("script", [SPAWNED, LIGHTNING], ids=["mp.spawn", "lightning"])
def test_ddp_scripts_that_start_their_workers(cli, script):
    (cli.folder / "train.py").write_text(script)
    ended = run_launcher(cli, sys.executable, "train.py", ARIGNOTE_RULE="bsp")
    assert re.search(f"{TAKEN_OVER}.* 2 workers [(]shm:fp32", ended.stderr)
    assert "Traceback" not in ended.stderr


@pytest.mark.slow
def test_the_place_of_a_worker_in_the_url(cli):
    code = (
        "import os, sys, torch.distributed as d\n"
        "rank, size, port = map(os.environ.pop, ('RANK', 'WORLD_SIZE', 'MASTER_PORT'))\n"
        "url = f'tcp://127.0.0.1:{port}' + sys.argv[1].format(rank, size)\n"
        "d.init_process_group('gloo', url)\n"
        "print(d.get_rank(), d.get_world_size())\n"
        # Gloo fails if a worker leaves while the other still connects.
        "d.barrier()\n"
        "d.destroy_process_group()\n"
    )
    ended = run_workers(cli, 2, "-c", code, "?rank={}&world_size={}", ARIGNOTE_RULE="bsp")
    assert [one.stdout for one in ended] == ["0 2\n", "1 2\n"]
    (ended,) = run_workers(cli, 1, "-c", code, "", code=2, ARIGNOTE_RULE="bsp")
    assert re.fullmatch(r".* use tcp://\S+ without a world_size\. Pass rank .*\n", ended.stderr)


@pytest.mark.slow
def test_accelerate_launch(cli):
    launch = sys.executable, "-m", "accelerate.commands.launch", "--multi_gpu", "--num_processes=2"
    port = f"--main_process_port={free_port()}"
    ended = run_launcher(cli, *launch, port, SCRIPTS / "accelerated.py", ARIGNOTE_RULE="bsp")
    assert re.search(f"{TAKEN_OVER}.* 2 workers", ended.stderr)
    assert all(one.isfinite().all() for one in torch.load(cli.folder / "weights.pt").values())


@pytest.mark.slow
def test_a_rule_without_ddp_is_reported(cli):
    code = "import torch.distributed as d; d.init_process_group('gloo'); d.destroy_process_group()"
    first, second = run_workers(cli, 2, "-c", code, ARIGNOTE_RULE="diloco")
    assert "ARIGNOTE_RULE has had no effect" in first.stderr
    assert second.stderr == ""


@pytest.mark.slow
def test_hosts_with_different_rules_are_refused(cli):
    options = {"prefixes": {1: ("env", "ARIGNOTE_RULE=diloco")}, "ARIGNOTE_RULE": "bsp"}
    line = f"arignote: error: {WORKER_1} has ARIGNOTE_RULE=diloco .* settings on all hosts[.]\n"
    for ended in run_workers(cli, 2, SCRIPTS / "gpt.py", code=2, **options):
        assert re.fullmatch(line, ended.stderr)


@pytest.mark.slow
def test_a_worker_that_has_joined_alone_is_refused(cli):
    (cli.folder / "early.py").write_text(
        "import os, arignote, torch\n"
        "rank = int(os.environ.pop('RANK'))\n"
        "arignote.print('begins')\n"
        "torch.distributed.init_process_group('gloo', rank=rank)\n"
        "arignote.attach(torch.nn.Linear(1, 1))\n"
    )
    for ended in run_workers(cli, 2, "early.py", code=2):
        assert "Call init_process_group before you call any Arignote function" in ended.stderr


@pytest.mark.slow
def test_srun_without_a_pmi(cli):
    task = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "0"}
    code = "import arignote; print(arignote.size())"
    with TemporaryDirectory(dir="/dev/shm") as shared:
        places = {"TMPDIR": str(cli.folder), "OMPI_MCA_btl_sm_backing_directory": shared}
        alone = subprocess.run(
            [sys.executable, "-c", code],
            env=cli.environment | task | places,
            capture_output=True,
            text=True,
            check=False,
        )
        assert not list(Path(shared).iterdir())
    assert alone.returncode == 2
    assert re.fullmatch(r".*srun started 2 tasks, .*`srun --mpi=pmix`.*\n", alone.stderr)
    assert [one.stdout for one in run_workers(cli, 2, "-c", code, **task)] == ["2\n"] * 2
