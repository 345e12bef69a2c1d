"""Train with FSDP2 through frameworks, and save the weights: frameworks.py FOLDER NAME..."""

import os
import runpy
import sys
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

runpy.run_path(str(Path(__file__).parents[4] / "examples/fsdp_on_cpus.py"))
SIZE = int(os.environ["WORLD_SIZE"])


def regression():
    inputs = torch.randn(32 * SIZE, 5)
    loader = DataLoader(TensorDataset(inputs, inputs[:, :1].sin()), batch_size=4)
    return nn.Sequential(nn.Linear(5, 11), nn.Tanh(), nn.Linear(11, 1)), loader


def accelerate(folder, **options):
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    plugin = FullyShardedDataParallelPlugin(fsdp_version=2, cpu_ram_efficient_loading=True)
    accelerator = Accelerator(fsdp_plugin=plugin, gradient_accumulation_steps=2, **options)
    model, loader = regression()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for _ in range(2):
        for inputs, targets in loader:
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.mse_loss(model(inputs), targets))
                optimizer.step()
                optimizer.zero_grad()
        accelerator.save_state(folder)
        accelerator.load_state(folder)
    return model


def hybrid(folder):
    from accelerate import ParallelismConfig

    sizes = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
    return accelerate(folder, parallelism_config=sizes)


def trainer(folder, adapt=lambda model: model):
    """Train a tiny GPT-2 with the Trainer, then resume it from a mid-run checkpoint."""
    import transformers

    sizes = {"vocab_size": 31, "n_positions": 8, "n_embd": 12, "n_layer": 2, "n_head": 2}
    config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, use_cache=False)
    rows = torch.randint(31, (128, 8))
    samples = [{"input_ids": row, "labels": row.where(row > 4, -100)} for row in rows]
    for checkpoint in (None, f"{folder}/checkpoint-3"):
        torch.manual_seed(0)
        model = adapt(transformers.GPT2LMHeadModel(config))
        settings = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=2,
            gradient_accumulation_steps=2,
            max_steps=5,
            save_steps=3,
            learning_rate=0.01,
            adam_epsilon=1e-4,
            fsdp=True,
            fsdp_config={"version": 2, "activation_checkpointing": True},
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
        )
        running = transformers.Trainer(model, settings, train_dataset=samples)
        running.train(checkpoint)
        # With a gradient of its own, each host must divide by its own tokens.
        is_local = os.environ.get("ARIGNOTE_RULE") in ("trickle", "auto")
        assert settings.average_tokens_across_devices != is_local
    running.evaluate(samples[:8])
    return model


def lora(folder):
    import peft

    config = peft.LoraConfig(r=1, target_modules=["c_attn"], fan_in_fan_out=True)
    return trainer(folder, lambda model: peft.get_peft_model(model, config))


def lightning(folder):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Regression(LightningModule):
        def configure_model(self):
            fully_shard(self.network[0], mesh=self.device_mesh["data_parallel"])
            fully_shard(self.network, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch):
            return nn.functional.mse_loss(self.network(batch[0]), batch[1])

        def validation_step(self, batch):
            self.log("loss", self.training_step(batch), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    for epochs, checkpoint in enumerate((None, folder), start=1):
        model = Regression()
        model.network, loader = regression()
        running = Trainer(
            accelerator="cpu",
            devices=SIZE,
            strategy=ModelParallelStrategy(data_parallel_size=SIZE, tensor_parallel_size=1),
            max_epochs=epochs,
            accumulate_grad_batches=2,
            gradient_clip_val=0.5,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        running.fit(model, loader, loader, ckpt_path=checkpoint)
        running.save_checkpoint(folder)
    return model


def main(folder, *names):
    from accelerate.state import AcceleratorState

    if os.environ.get("ARIGNOTE_RULE") == "auto":
        from arignote.drop_in.qsgd import step, timer

        timer.Timer.agree = lambda *_, **__: step.Timing(0.9, 1.0)  # The link seems slow.
        step.MeasuredLink.explains = lambda *_: 1.0
    torch.distributed.init_process_group("gloo")
    results = {}
    for name in names:
        torch.manual_seed(0)
        AcceleratorState._reset_state()
        state = globals()[name](f"{folder}/{name}").state_dict()
        # Only a sharded parameter has this method.
        results[name] = {key: value.full_tensor() for key, value in state.items()}
    if torch.distributed.get_rank() == 0:
        torch.save(results, f"{folder}/weights.pt")
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


main(*sys.argv[1:])
