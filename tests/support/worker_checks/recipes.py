"""Run a recipe from the docs and kill workers while they save: `recipes.py FRAMEWORK DEATH ...`.

The recipe is in recipe.py. Each start has the next DEATH, which is `RANK:ACTION:PATTERN`: that
worker dies when it is about to `write`, `rename` or `remove` a path that matches. Each start adds
a line to `starts`, and each step of worker 0 a dot. The final weights go to weights.pt.
"""

import errno
import os
import re
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

EPOCHS, BATCH_SIZE, SAMPLES = 4, 4, 16
"""With two workers, an epoch has two steps."""
STARTS = Path("starts")


def note(text):
    if dist.get_rank() == 0:
        with STARTS.open("a") as file:
            file.write(text)


def arrange(death):
    rank, fatal, pattern = death.split(":")
    armed = int(rank) == dist.get_rank()

    def reach(action, path):
        nonlocal armed
        if armed and action == fatal and re.search(pattern, str(path)):
            armed = False
            if action == "write":
                Path(path).write_bytes(b"PK")
            if dist.get_rank():
                time.sleep(1)  # Worker 0 gets as far as it can, and may delete older checkpoints.
            os.kill(os.getpid(), signal.SIGKILL)

    def audit(event, arguments):
        if event == "open" and arguments[2] & os.O_WRONLY and not arguments[2] & os.O_APPEND:
            reach("write", arguments[0])
        elif event == "os.rename":
            source, target = (Path(path).resolve() for path in arguments[:2])
            if source.parent != target.parent:
                raise OSError(errno.EXDEV, "as if these folders were on two file systems")
            reach("rename", target)
        elif event in ("os.remove", "os.rmdir"):
            reach("remove", arguments[0])

    def save(item, path, *more, save=torch.save, **options):
        reach("write", path)  # torch opens the file in C++, which is not audited.
        save(item, path, *more, **options)

    sys.addaudithook(audit)
    torch.save = save


class Net(nn.Sequential):
    def __init__(self, dropout):
        super().__init__(nn.Linear(8, 8), nn.Dropout(dropout), nn.Linear(8, 1))

    def forward(self, inputs, labels):
        note(".")
        return {"loss": nn.functional.mse_loss(super().forward(inputs)[:, 0], labels)}


def with_transformers(net, data):
    import transformers

    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        per_device_train_batch_size=BATCH_SIZE,
        max_steps=7,
        save_steps=1,
        save_total_limit=1,
        learning_rate=0.05,
        lr_scheduler_type="constant",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(net, arguments, train_dataset=data)
    return {"transformers": transformers, "trainer": trainer}


def with_accelerate(net, data):
    from accelerate import Accelerator, DataLoaderConfiguration

    seedable = DataLoaderConfiguration(use_seedable_sampler=True)
    accelerator = Accelerator(cpu=True, dataloader_config=seedable)
    model, optimizer, loader = accelerator.prepare(
        net, torch.optim.Adam(net.parameters(), 0.05), DataLoader(data, BATCH_SIZE, shuffle=True)
    )

    def train_one_epoch():
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()

    names = {"accelerator": accelerator, "loader": loader, "train_one_epoch": train_one_epoch}
    return names | {"epochs": EPOCHS}


def with_lightning(net, data):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch, index):
            return self.net(**batch)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.05)

    options = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "max_epochs": EPOCHS}
    options |= {"logger": False, "enable_progress_bar": False}
    loader = DataLoader(data, BATCH_SIZE, shuffle=True)
    return {"L": lightning, "options": options, "model": Module(), "loader": loader}


def main(framework, *deaths):
    dist.init_process_group("arignote", "mpi://")
    note("\n")
    dist.barrier()
    start = STARTS.read_text().count("\n") - 1
    torch.manual_seed(0)
    data = [{"inputs": row, "labels": row.sum()} for row in torch.randn(SAMPLES, 8)]
    net = Net(dropout=0.0 if framework == "lightning" else 0.3)
    names = globals()[f"with_{framework}"](net, data)
    if start < len(deaths):
        arrange(deaths[start])
    exec(Path("recipe.py").read_text(), names)
    if dist.get_rank() == 0:
        torch.save(net.state_dict(), "weights.pt")
    dist.destroy_process_group()


main(*sys.argv[1:])
