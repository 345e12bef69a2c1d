"""A Hydra application with Lightning, written for one device."""

import hydra
import lightning
import torch


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return (self.layer(batch) - 1).square().mean()

    def test_step(self, batch):
        self.log("loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


@hydra.main(config_path=".", config_name="app", version_base="1.3")
def main(config):
    lightning.seed_everything(0)
    loader = torch.utils.data.DataLoader(torch.randn(800, 4), 2, shuffle=True)
    trainer = hydra.utils.instantiate(config.trainer)
    trainer.fit(Model(), loader)
    trainer.test(dataloaders=loader, ckpt_path="best")


main()
