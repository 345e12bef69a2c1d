"""Train with Lightning's DeepSpeed strategy (needs GPUs). Worker 0 saves the weights to NAME.pt.

with_lightning.py NAME
"""

import sys

import lightning
import loops
import torch


class Module(lightning.LightningModule):
    def configure_model(self):
        if not hasattr(self, "net"):
            self.net = loops.network()

    def training_step(self, x):
        return (self.net(x) - x[:, :1]).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01, eps=1e-4)


def fit(stage, epochs, checkpoint=None):
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(32, 11), batch_size=4)
    quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    trainer = lightning.Trainer(
        strategy=f"deepspeed_stage_{stage}",
        max_epochs=epochs,
        accumulate_grad_batches=2,
        gradient_clip_val=0.3,
        **dict.fromkeys(quiet, False),
        **SIZES,
    )
    trainer.fit(module := Module(), loader, ckpt_path=checkpoint)
    return trainer, loops.weights_of(module)


SIZES = {"devices": 1, "num_nodes": 2}
found = {}
for stage in (2, 3):
    fit(stage, 1)[0].save_checkpoint(checkpoint := f"{sys.argv[1]}{stage}.ckpt")
    trainer, found[stage] = fit(stage, 2, checkpoint)
if trainer.is_global_zero:
    torch.save(found, f"{sys.argv[1]}.pt")
