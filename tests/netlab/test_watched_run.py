"""`watch` and `report` show an unchanged script under auto and qsgd."""

import re
import shlex
import sys

import pytest

from arignote.recorder.events import read_events
from arignote.tools.views.history import read_histories

ARIGNOTE = f"{shlex.quote(sys.executable)} -m arignote"
STEPS, WEIGHTS = 50, 256 * 256
SCRIPT = f"""
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256, bias=False))
optimizer = torch.optim.AdamW(model.parameters(), 0.003)
rows = torch.randn({STEPS} * 8, 256)
for batch in DataLoader(rows, 4, sampler=DistributedSampler(rows)):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    dist.barrier()  # So no note about a window is late.
"""


def watched(lab, options, rate="1gbit"):
    """Return the run's history, what it has printed, what `watch` shows, and the report."""
    lines = f"""note run {ARIGNOTE} run {options} --out runs/one train.py
        note watch {ARIGNOTE} watch runs/one; note report {ARIGNOTE} report runs/one"""
    lab(lines, SCRIPT, rate=rate)
    said, shown, _ = map(lab.log, ("run", "watch", "report"))
    (history,) = read_histories([lab.project / "runs/one"])
    assert history.status == "finished" and f"step {STEPS} " in shown
    assert "overwrites the metrics" not in said and history.last["elapsed"] >= 0
    return history, said, shown, (lab.project / "runs/one/report.html").read_text()


def test_qsgd_shows_its_steps_samples_bytes_and_hosts(lab):
    history, _, shown, page = watched(lab, "--hosts localhost,b --rule qsgd:bits=4")
    assert history.newest["samples_done"] == STEPS * 8
    assert history.newest["sent"] == STEPS * WEIGHTS * 4.25 / 8
    assert re.search(r"learning rate 0.003 · [\d,.]+ samples/s · each host sent 1.74 MB", shown)
    assert re.search(r"share of waiting\s+localhost +1 +1%\s+b +1 +1%", shown), shown
    assert "<td>b</td><td>1</td><td>1%</td>" in page and "Samples per second" in page


@pytest.mark.slow
def test_the_steps_go_on_after_a_hand_over(lab):
    history, said, shown, _ = watched(lab, "--hosts localhost,b --rule auto", rate="4mbit")
    assert (
        re.search("switching .* to trickle .* after 4 steps", said) and "share of waiting" in shown
    )
    assert history.steps[0]["step"] == 1 and history.newest["samples_done"] == STEPS * 8
    sent = [event["sent"] for event in history.steps]
    assert sent == sorted(sent) and sent[-1] > 4 * WEIGHTS * 4.25 / 8
    begins = [one for one in read_events(lab.project / "runs/one") if one["event"] == "begin"]
    assert [(one["rule"], one["steps"]) for one in begins] == [("auto", 0), ("trickle", 4)]


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["localhost:2", "b,localhost"])
def test_other_placements_show_their_steps(lab, hosts):
    history, _, shown, _ = watched(lab, f"--hosts {hosts} --rule auto")
    assert [host.name for host in history.hosts] == hosts.split(",") * ("," in hosts)
    assert ("samples/s" if history.hosts else "steps/s") in shown
