"""Lightning's workers get a SIGTERM in various hooks, and print where each `fit` has ended."""

import json
import os
import signal
import sys
from importlib import import_module

import torch
from torch.utils.data import DataLoader

from arignote.comm import stop_vote
from arignote.drop_in.ddp import lightning_sigterm

lightning = import_module(sys.argv[1])
# Every promise covers two batches, so the steps do not depend on timing.
stop_vote._AHEAD_SECONDS, stop_vote._LONG_SECONDS = 0, 1000
RANK = int(os.environ["RANK"])


class Line(lightning.LightningModule):
    def __init__(self, ranks, place):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
        self.place = place if RANK in ranks else None
        self.seen_at = None

    def reach(self, *place):
        if place == self.place:
            os.kill(os.getpid(), signal.SIGTERM)

    def on_train_start(self):
        self.reach("start")

    def training_step(self, batch):
        self.reach("step", self.global_step)
        return self.layer(batch).square().mean()

    def validation_step(self, _, index):
        self.reach("validation", index)

    def on_train_batch_end(self, *_):
        if self.trainer.received_sigterm:
            self.seen_at = self.global_step
            self.trainer.save_checkpoint("last.ckpt")

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Skipping(Line):
    def optimizer_step(self, epoch, index, optimizer, closure):
        if RANK == 1 and (epoch, index) == (0, 7):
            closure()
        else:
            optimizer.step(closure)


def fit(model, samples=20, validated=20, **options):
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, barebones=True, **options
    )
    loaders = [DataLoader(torch.randn(count, 4)) for count in (samples, validated)]
    try:
        trainer.fit(model, *loaders)
    except SystemExit:
        return trainer.global_step, model.seen_at
    return "finished"


if "uneven" in sys.argv:
    fit(Line([], None), samples=20 + 20 * RANK)
ends = {
    "first": fit(Line([0], ("step", 3))),
    "second": fit(Line([1], ("step", 3))),
    "both": fit(Line([0, 1], ("step", 4 - RANK))),
    "none": fit(Skipping([], None), accumulate_grad_batches=4),
    "start": fit(Line([0], ("start",))),
    "last step": fit(Line([1], ("step", 19))),
}
for name, seconds, count in (("short", 1000, 20), ("long", 0, 200_000)):
    lightning_sigterm._VALIDATION_SECONDS = seconds
    ends[f"{name} validation"] = fit(Line([1], ("validation", 2)), validated=count)
print("ENDS", json.dumps(ends))
