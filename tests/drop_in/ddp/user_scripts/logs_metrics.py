"""A Lightning script for one device that logs metrics in many ways, and has unused parameters."""

import json

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader

seen = {"hook": [], "callback": [], "logger": []}


def plain(metrics):
    return {name: round(float(value), 4) for name, value in metrics.items() if "train" not in name}


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.used, self.rare, self.unused = (nn.Linear(1, 1) for _ in range(3))
        self.values = []

    def training_step(self, batch):
        # Each worker's own value would fall or rise, but their mean stays the same.
        self.log("train_level", 9 + self.current_epoch * (2 * batch % 4 - 1).mean(), on_epoch=True)
        rare = self.rare(batch[:, None]).sum() / len(batch) if 3 in batch else 0
        return self.used(batch[:, None]).mean() + rare

    def validation_step(self, batch, _, dataloader_idx=0):
        self.log("mean", batch.mean())
        for reduction in "sum", "min", "max":
            self.log(reduction, getattr(batch, reduction)(), reduce_fx=reduction)
        # The worker that has these samples changes from one epoch to the next.
        if (value := 3.0 + self.current_epoch) in batch:
            self.log("rare", value, batch_size=1, prog_bar=True)
            self.log("rare_synced", value, batch_size=1, sync_dist=True)
        if len(chosen := batch[(batch < 3) | (batch == 6)]):
            self.log("weighted", chosen.mean(), batch_size=len(chosen))
        self.values += batch.tolist()

    test_step = validation_step

    def on_validation_epoch_end(self):
        if not self.trainer.sanity_checking:
            metrics = plain(self.trainer.callback_metrics)
            seen["hook"].append({name: metrics[name] for name in metrics if name != "late"})
        self.log("late", sum(self.values) / len(self.values))
        self.values.clear()

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "train_level"}


class Reader(lightning.Callback):
    def on_validation_end(self, trainer, _):
        if not trainer.sanity_checking:
            seen["callback"].append(plain(trainer.callback_metrics))
            seen["logger"].append(plain(trainer.logged_metrics))


def loader(count):
    return DataLoader(torch.arange(float(count)), 4 // trainer.world_size)


quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", callbacks=[Reader()], **quiet)
trainer.fit(model := Model(), loader(8), loader(10))
seen["rate"] = trainer.optimizers[0].param_groups[0]["lr"]
seen["unused"] = model.unused.weight.item()
seen["test"] = [*map(plain, trainer.test(model, [loader(10), loader(4)], verbose=False))]

print(json.dumps(seen))
