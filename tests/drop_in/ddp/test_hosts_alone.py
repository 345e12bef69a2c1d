"""A worker of `arignote run` that would train alone says so early, and says what to change."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from torch_launch import environment_of, run_workers

PAGE = (Path(__file__).parents[3] / "docs/ddp-scripts.md").read_text()
SCRIPT = """
import os, sys, torch
import torch.distributed as dist
def train(*_):
    {before}
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(6):
        model(torch.ones(2)).backward()
        optimizer.step()
    print("the loop has ended", file=sys.stderr)
if __name__ == "__main__":
    {start}
"""
OWN_GROUP = "dist.init_process_group('gloo', rank=0, world_size=1, store=dist.HashStore())"
OWN_WORLD = f"os.environ.update(RANK='0', WORLD_SIZE='1'); {OWN_GROUP}"
SPAWN = "torch.multiprocessing.start_processes(train, start_method='fork')"
HANGS = "dist.init_process_group('gloo', rank=0, world_size=2)"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("before", "start", "rule", "words", "stops"),
    [
        (
            "",
            "train()",
            "",
            "DistributedSampler .see docs/ddp-scripts.md#from-one-gpu-to-ddp",
            False,
        ),
        slow("os.getenv('NO') and dist.init_process_group()", "train()", "", "WORLD_SIZE", False),
        slow(OWN_GROUP, "train()", "", "only counted the local GPUs", False),
        slow(OWN_GROUP, "train()", "auto", "only counted the local GPUs", True),
        slow(OWN_WORLD, SPAWN, "auto", "spawn", True),
        slow(HANGS, SPAWN, "", "mp.spawn", True),
    ],
)
def test_the_line_comes_once_and_early(cli, before, start, rule, words, stops):
    (cli.folder / "train.py").write_text(SCRIPT.format(before=before, start=start))
    torchrun = {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_USE_AGENT_STORE": "True"}
    done = subprocess.run(
        ["sh", "-c", 'export ARIGNOTE_STARTED=$$; exec "$0" train.py', sys.executable],
        env=environment_of(cli, RANK="1", WORLD_SIZE="2", ARIGNOTE_RULE=rule, **torchrun),
        cwd=cli.folder,
        capture_output=True,
        text=True,
        check=False,
    )
    during, has_ended, after = done.stderr.partition("the loop has ended")
    assert len(re.findall(f"are not training together.*{words}", during)) == 1, done.stderr
    assert "together" not in after and bool(done.returncode) == stops == (not has_ended)


AROUND = """
import torch
seen = []
class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 128
    def __getitem__(self, index):
        seen.append(index)
        return torch.full([2], index / 128), index % 2
dataset, epochs, build_model = Samples(), 2, lambda: torch.nn.Linear(2, 2)
{}
print((seen[:64], seen[64:], model.module.weight.tolist()))
"""


@pytest.mark.slow
def test_the_conversion_in_the_manual(cli):
    (code,) = re.findall(r"<!-- conversion -->\n```python\n(.*?)```", PAGE, re.DOTALL)
    ended = run_workers(cli, 2, "-c", AROUND.format(code), ARIGNOTE_RULE="auto")
    firsts, seconds, weights = zip(
        *(eval(one.stdout.splitlines()[-1]) for one in ended), strict=True
    )
    assert sorted(firsts[0] + firsts[1]) == list(range(128)) and firsts != seconds
    assert weights[0] == weights[1] and (cli.folder / "model.pt").exists()
    assert "\n## From one GPU to DDP\n" in PAGE
