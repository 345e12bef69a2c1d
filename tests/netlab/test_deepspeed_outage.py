"""Under trickle, a barrier that is merely late must not be taken for workers that disagree."""

import pytest
import supplied_timings
from deepspeed_runs import NEEDS_DEEPSPEED, NEWEST, PROGRAMS
from ssh_lab import ARIGNOTE

pytestmark = [*NEEDS_DEEPSPEED, pytest.mark.slow, pytest.mark.cold]
SCRIPT = f"""
import os, subprocess, sys, time
sys.path += [{str(NEWEST)!r}, {str(PROGRAMS)!r}]
os.environ.update(DS_ACCELERATOR="cpu", TORCHDYNAMO_DISABLE="1")
import loops, torch, torch.distributed as dist
from arignote.drop_in.checks.desync import _STUCK_SECONDS

def outage():
    if dist.get_rank() == 0:
        subprocess.run("ip link set eth0 down".split(), check=True)
        return subprocess.Popen(f"sleep {{2 * _STUCK_SECONDS}}; ip link set eth0 up", shell=True)

loops.start()
torch.manual_seed(0)
config = loops.config_for(2, dtype="fp16") | {{"gradient_accumulation_steps": 1}}
engine = loops.engine_for(loops.network(), config, adam=True)
for step in range(1, 19):
    engine.backward(loops.loss_of(engine, step, 0))
    if step == 16:  # This step has both a drift check and an overflow check.
        outage()
    engine.step()
    if step == 10:
        outage()
    if step == 12:
        # This takes about five seconds, and the sender goes on to its barrier before that.
        dist.broadcast(torch.zeros(160_000), 0)
    dist.barrier()
print("FINISHED", engine.global_steps, flush=True)
"""


def test_a_barrier_survives_an_outage_and_a_slow_transfer(lab):
    lab.installed += [NEWEST, PROGRAMS]
    lab.netlab.environment[supplied_timings.STEP_VARIABLE] = "0.001"
    command = f"note run {ARIGNOTE} run --hosts localhost,b --rule auto:allow=trickle train.py"
    lab(f"for n in 0 1; do $ON h$n nft flush ruleset; done; {command}", SCRIPT, rate="1mbit")
    output = lab.log("run")
    assert "switching DeepSpeed(Sequential) to trickle" in output, output
    assert "FINISHED 18" in output and "error" not in output, output
