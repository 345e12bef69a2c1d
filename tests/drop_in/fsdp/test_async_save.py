"""`async_save` may write in child processes, which create a group of their own."""

import pytest
from torch_launch import run_workers

SCRIPT = """
import os, platform, socket, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.distributed.fsdp import fully_shard
if __name__ == "__main__":
    platform.node = lambda: os.environ["RANK"]
    socket.getfqdn = lambda *_: "127.0.0.1"
    dist.init_process_group("gloo")
    state = fully_shard(torch.nn.Linear(1, 4)).state_dict()
    for one in state.values():
        one.fill_(dist.get_rank())
    kind = AsyncCheckpointerType.PROCESS
    dcp.async_save(state, checkpoint_id="saved", async_checkpointer_type=kind).result()
    dcp.load(state, checkpoint_id="saved")
    assert not any(one.full_tensor().any() for one in state.values())
"""


@pytest.mark.slow
def test_they_save_the_first_host(cli):
    (cli.folder / "save.py").write_text(SCRIPT)
    run_workers(cli, 2, "save.py", ARIGNOTE_RULE="trickle")
