"""Own loops as the releases from format 2 on allow them: `loop.py whole|stop|resume ...`.

`whole` and `resume` write the final weights to MODE/NAME.safetensors; `stop` saves to saved/NAME.
"""

import sys
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import arignote

CASES = {
    "bsp": ("bsp", "auto"),
    "local-sgd": ("local-sgd:period=3", "auto"),
    "diloco": ("diloco:period=3", "auto"),
    "onebit": ("bsp", "asa:onebit"),
}
if not arignote.__version__.startswith(("0.1.", "0.2.")):
    CASES["trickle"] = ("trickle:one_in=5,delay=2", "auto")
STOP = 8


def train(mode, name, rule, exchange):
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(44, 16), torch.arange(44) % 3)
    hidden = nn.Linear(16, 12, bias=False), nn.BatchNorm1d(12), nn.Tanh()
    model = nn.Sequential(*hidden, nn.Linear(12, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.8)
    replica = arignote.attach(model, optimizer, rule=rule, exchange=exchange)
    loader = replica.shard(DataLoader(data, batch_size=4, shuffle=True))
    things = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "loader": loader}
    state = arignote.load(f"saved/{name}", **things) if mode == "resume" else {}
    step = state.get("step", 0)
    assert step == (STOP if mode == "resume" else 0)
    for epoch in range(state.get("epoch", 0), 3):
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            scheduler.step()
            step += 1
            if mode == "stop" and step == STOP:
                arignote.save(f"saved/{name}", **things, epoch=epoch, step=step)
                return
    if mode == "resume":
        arignote.save(f"saved/{name}", **things, epoch=3, step=step)
    with replica.consensus():
        if arignote.is_main():
            Path(mode).mkdir(exist_ok=True)
            weights = {key: value.clone() for key, value in model.state_dict().items()}
            save_file(weights, f"{mode}/{name}.safetensors")


for mode in sys.argv[1:]:
    for name, (rule, exchange) in CASES.items():
        train(mode, name, rule, exchange)
