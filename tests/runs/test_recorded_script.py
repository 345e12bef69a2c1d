"""`arignote run --out --log`: the events of a user's own loop."""

from __future__ import annotations

from typing import Any

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from arignote.tools.views.history import read_histories

SCRIPT = """
import os, torch, arignote

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
replica = arignote.attach(model, optimizer)
loader = replica.shard(torch.utils.data.DataLoader(torch.randn(19, 4), 4))
for epoch in range(arignote.load("saved", model=model).get("epoch", 0), 4):
    for inputs in loader:
        model(inputs).mean().backward()
        replica.log_loss(torch.tensor(4.0 - epoch))
        optimizer.step()
    replica.log_validation(accuracy=epoch / 4)
    if epoch == 2 and arignote.is_main() and not os.path.exists("killed"):
        os.mkdir("killed")
        os._exit(3)
    arignote.save("saved", model=model, epoch=epoch + 1)
"""


@pytest.mark.slow
def test_a_script_that_is_restarted_has_each_epoch_once(cli: Any) -> None:
    (cli.folder / "mine.py").write_text(SCRIPT)
    cli("run", "-n", "2", "--restarts", "1", "--log", "tensorboard", "mine.py")
    (run,) = cli.folder.glob("runs/mine-*")
    (history,) = read_histories([run])
    found = [(e["epoch"], e["step"], e["samples_done"], e["loss"]) for e in history.epochs]
    assert found == [(1, 3, 19, 4), (2, 6, 38, 3), (3, 9, 57, 2), (4, 12, 76, 1)]
    board = EventAccumulator(str(run / "tensorboard")).Reload()
    shown = {point.step: point.value for point in board.Scalars("validation/accuracy")}
    assert shown == {3: 0, 6: 0.25, 9: 0.5, 12: 0.75}
    watched = " ".join(cli("watch").out.split())
    assert ": finished" in watched
    assert "epoch 4 · step 12" in watched
    assert "resumed from step 6" in watched
    cli("report")
    cli("plot")


def test_a_script_that_records_nothing_and_a_folder_that_is_taken(cli: Any) -> None:
    (cli.folder / "mine.py").write_text("")
    assert "no training steps were recorded" in cli("run", "--out", "run", "mine.py").err
    (cli.folder / "run/config.toml").touch()
    assert "different directory to the --out" in cli("run", "--out", "run", "mine.py", code=2).err
