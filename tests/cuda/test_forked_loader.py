"""A dataset that uses CUDA needs the start method `spawn`."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.cold]

SCRIPT = """
import os, sys, torch, torch.distributed as dist
def collate(samples):
    return torch.tensor(samples, device="cuda").cpu()
if __name__ == "__main__":
    if "spawn" in sys.argv:
        torch.multiprocessing.set_start_method("spawn")
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("gloo")
    torch.ones(1, device="cuda")
    print(*torch.utils.data.DataLoader([7], num_workers=1, collate_fn=collate))
    dist.destroy_process_group()
"""


@pytest.mark.parametrize("launcher", ["ssh", "mpirun"])
def test_the_error_names_a_remedy_that_works(cli, launcher):
    (cli.folder / "train.py").write_text(SCRIPT)
    words = "run", "-n", "2", f"--set=launch.launcher={launcher}", "train.py"
    assert 'set_start_method("spawn")' in cli(*words, code=1).err
    assert "tensor([7])" in cli(*words, "spawn").out
