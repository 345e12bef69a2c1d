"""The last line doubts the rule only if an error has passed through what the rule replaces."""

import pytest
from pretended_hosts import run_on_hosts

SCRIPT = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
how = sys.argv[1]
layer = torch.nn.Linear(4, 1)
if how == "fully_shard":
    from torch.distributed.fsdp import fully_shard
    fully_shard(layer, reshard_after_forward="never")
model = torch.nn.parallel.DistributedDataParallel(layer)
class Broken(torch.utils.data.Dataset):
    __len__ = lambda _: 4
    __getitem__ = lambda *_: 1 / 0
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(12):
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
if how == "wrapped":
    try:
        dist.all_reduce("no tensor")
    except TypeError as error:
        raise OSError("the framework has failed") from error
if how == "loader":
    next(iter(torch.utils.data.DataLoader(Broken())))
model(torch.ones(2, 3))
"""


@pytest.mark.parametrize(
    ("rule", "how", "error"),
    [
        ("qsgd:bits=8", "fully_shard", "ValueError"),
        ("trickle", "wrapped", "OSError"),
        ("qsgd:bits=8", "loader", ""),
        ("trickle", "forward", ""),
    ],
)
def test_the_last_line(cli, rule, how, error):
    (cli.folder / "train.py").write_text(SCRIPT)
    ends = run_on_hosts(cli, "ab", "train.py", how, ARIGNOTE_RULE=rule, code=1)
    lasts = [one.stderr.splitlines()[-1] for one in ends]
    if error:
        line = f"arignote: this {error} was raised inside PyTorch code that Arignote patches"
        assert any(last.startswith(line) and "without ARIGNOTE_RULE " in last for last in lasts)
    else:
        assert any("Error: " in last for last in lasts)
        assert not any("running the script without" in last for last in lasts)
