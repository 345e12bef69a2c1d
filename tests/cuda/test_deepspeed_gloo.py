"""DeepSpeed binds the default process group to a GPU even if the script asks for gloo."""

import pytest
from deepspeed_runs import NEEDS_DEEPSPEED, path_for
from pretended_hosts import run_on_hosts

pytestmark = [*NEEDS_DEEPSPEED, pytest.mark.slow]
SCRIPT = """
import deepspeed, torch
deepspeed.init_distributed("gloo")
net = torch.nn.Linear(4, 4)
zero = {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero}
optimizer = torch.optim.AdamW(net.parameters())
engine = deepspeed.initialize(model=net, optimizer=optimizer, config=config)[0]
engine.backward(engine(torch.randn(1, 4, device=engine.device)).sum())
engine.step()
print("RESULT", net.weight.device.type, net.weight.tolist())
"""


def test_a_script_that_asks_for_gloo_trains_on_gpus(cli):
    (cli.folder / "train.py").write_text(SCRIPT)
    variables = {"ARIGNOTE_RULE": "auto", "ARIGNOTE_CONNECT": "direct", "PYTHONPATH": path_for(cli)}
    workers = run_on_hosts(cli, "ab", "train.py", TRITON_CACHE_DIR=str(cli.folder), **variables)
    (result,) = {worker.stdout.partition("RESULT ")[2] for worker in workers}
    assert result.startswith("cuda")
