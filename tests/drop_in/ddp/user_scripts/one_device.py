"""Lightning scripts for one machine. The first argument names the case, the second the package."""

import importlib
import json
import os
import sys

import torch
from torch.utils.data import DataLoader

case, package = sys.argv[1:]
del sys.argv[1:]
L = importlib.import_module(package)
rank = int(os.environ["RANK"])
torch.manual_seed(0)
DATA = torch.arange(12.0).reshape(12, 1)
QUIET = {"max_epochs": 1, "barebones": True}


def show(workers, model, seen):
    print(json.dumps({"workers": workers, "weight": model.weight.item(), "seen": seen}))


def module():
    class Net(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.seen = torch.nn.Linear(1, 1), []

        def training_step(self, batch, _):
            self.seen += batch.flatten().tolist()
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.001)

    return Net


def fit(trainer):
    net = module()()
    trainer.fit(net, DataLoader(DATA, 2))
    show(trainer.world_size, net.layer, net.seen)


def trainers():
    class Own(L.Trainer):
        def __init__(self):
            super().__init__(devices=1, num_nodes=1, **QUIET)

    for _ in range(2):
        fit(Own())
    fit(Own())


def spawning():
    def build(devices, strategy):
        return L.Trainer(devices=devices, strategy=strategy, **QUIET)

    fit(build(8, "ddp_spawn_find_unused_parameters_true"))
    if rank == 0:
        fit(build(1, "auto"))


def hydra():
    from hydra.utils import instantiate

    settings = {"_target_": f"{package}.Trainer", "devices": 1, **QUIET}
    for _ in range(2):
        fit(instantiate(settings))
    fit(instantiate(settings))


def cli():
    tool = importlib.import_module(f"{package}.cli").LightningCLI
    options = {"run": False, "trainer_defaults": QUIET, "save_config_callback": None}
    for _ in range(2):
        fit(tool(module(), seed_everything_default=0, **options).trainer)
    fit(tool(module(), seed_everything_default=0, **options).trainer)


def fabric():
    tool, layer, seen = L.Fabric(), torch.nn.Linear(1, 1), []
    model, optimizer = tool.setup(layer, torch.optim.SGD(layer.parameters(), lr=0.001))
    for batch in tool.setup_dataloaders(DataLoader(DATA, 2)):
        seen += batch.flatten().tolist()
        tool.backward(model(batch).square().mean())
        optimizer.step()
    show(tool.world_size, layer, seen)


globals()[case]()
