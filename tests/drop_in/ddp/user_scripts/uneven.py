"""Scripts in which nothing is random, and no size divides: `uneven.py KIND [CHECKPOINTS]`.

With the weights, worker 0 saves what it has validated and logged. Each worker notes the sizes of
its training batches.
"""

import json
import os
import sys
from contextlib import nullcontext
from itertools import cycle, islice
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

kind = sys.argv[1]
resumed = Path(sys.argv[2]) if sys.argv[2:] else None
torch.manual_seed(0)
points = torch.randn(77, 5)
data = TensorDataset(points, points.sin().sum(1, keepdim=True))
held_out = TensorDataset(*data[:29])
net = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 1))
if kind == "sync-norm":
    net = nn.SyncBatchNorm.convert_sync_batchnorm(net.insert(1, nn.BatchNorm1d(7)))
optimizer = torch.optim.SGD(net.parameters(), 0.03, momentum=0.8)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
sizes = []
noted = []


def note_size(layer, inputs):
    if torch.is_grad_enabled():
        sizes.append(len(inputs[0]))


net[0].register_forward_pre_hook(note_size)


def validate(model, loader):
    for inputs, targets in loader:
        with torch.no_grad():
            noted.append(mse_loss(model(inputs), targets).item())


def loader_of(samples, **options):
    return DataLoader(samples, 6, sampler=DistributedSampler(samples), **options)


def read_ahead(loader):
    batches = iter(loader)
    batch = next(batches)
    for following in batches:
        yield batch
        batch = following
    yield batch


def train_epoch(model, batches, steps):
    for number, (inputs, targets) in enumerate(batches, 1):
        model.train()
        is_last = number % 2 == 0 or number == steps
        with nullcontext() if is_last else model.no_sync():
            mse_loss(model(inputs), targets).backward()
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()


def plain():
    dist.init_process_group("gloo")
    model = DistributedDataParallel(net)
    options = {"drop_last": kind == "drop-last"}
    if kind == "processes":
        options = {"num_workers": 1 + dist.get_rank() % 2, "persistent_workers": True}
        options["multiprocessing_context"] = "fork"
    loader = loader_of(data, **options)
    stateful = (net, optimizer, scheduler)
    for one, state in zip(stateful, torch.load(resumed / "0.pt") if resumed else (), strict=False):
        one.load_state_dict(state)
    if dist.get_rank() == 0:
        next(iter(loader))
    if kind == "begins-in-eval":
        model.eval()
    endless = cycle(loader) if kind == "cycle" else None
    for epoch in range(bool(resumed), 3):
        loader.sampler.set_epoch(epoch)
        batches = read_ahead(loader) if kind == "read-ahead" else endless or loader
        train_epoch(model, islice(batches, len(loader)), len(loader))
        if kind != "without-eval":
            model.eval()
            validate(model, loader)
        validate(model, loader_of(held_out))
        if dist.get_rank() == 0:
            torch.save([one.state_dict() for one in stateful], f"{epoch}.pt")
    return net


def accelerate():
    from accelerate import Accelerator, DataLoaderConfiguration

    how = DataLoaderConfiguration(split_batches=kind == "accelerate-split")
    accelerator = Accelerator(gradient_accumulation_steps=2, dataloader_config=how)
    size = 6 * accelerator.num_processes if how.split_batches else 6
    loaders = DataLoader(data, size, shuffle=True), DataLoader(held_out, size)
    model, stepper, schedule, loader, validation = accelerator.prepare(
        net, optimizer, scheduler, *loaders
    )
    first = loader
    if resumed:
        accelerator.load_state(resumed / "state")
        first = accelerator.skip_first_batches(loader, 2)
    for batches in (first, loader):
        for inputs, targets in batches:
            with accelerator.accumulate(model):
                accelerator.backward(mse_loss(model(inputs), targets))
                stepper.step()
                schedule.step()
                stepper.zero_grad()
            if len(sizes) == 2:
                accelerator.save_state("state")
            model.eval()
            for rows, _ in validation:
                with torch.no_grad():
                    noted.extend(accelerator.gather_for_metrics(model(rows)).flatten().tolist())
            model.train()
    return net


def trainer():
    import transformers

    settings = transformers.TrainingArguments(
        output_dir="out",
        num_train_epochs=2,
        per_device_train_batch_size=6,
        gradient_accumulation_steps=2,
        save_steps=2,
        logging_steps=1,
        eval_strategy="epoch",
        eval_on_start=True,
        include_num_input_tokens_seen="non_padding",
        optim="sgd",
        learning_rate=0.05,
        max_grad_norm=0,
        dataloader_pin_memory=False,
        disable_tqdm=True,
        report_to=[],
    )
    shape = {"vocab_size": 20, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    zeros = ("resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id")
    config = transformers.GPT2Config(**shape, **dict.fromkeys(zeros, 0), pad_token_id=0)
    # The classifier accepts the count of the labels, but takes a mean over its own batch.
    classifies = kind == "trainer-classifier"
    name = "GPT2ForSequenceClassification" if classifies else "GPT2LMHeadModel"
    model = getattr(transformers, name)(config)
    model.transformer.wte.register_forward_pre_hook(note_size)
    texts = [torch.randint(1, 20, (2 + number % 7,)) for number in range(77)]

    def pad(some):
        tokens = nn.utils.rnn.pad_sequence(some, batch_first=True)
        labels = tokens[:, 0] % 2 if classifies else tokens.where(tokens > 0, -100)
        return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": labels}

    run = transformers.Trainer(model, settings, pad, train_dataset=texts, eval_dataset=texts)
    run.train(resume_from_checkpoint=resumed and str(resumed / "out/checkpoint-2"))
    for entry in run.state.log_history:
        noted.extend(entry.get(key, 0) for key in ("loss", "eval_loss", "num_input_tokens_seen"))
    return model


def lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return mse_loss(net(batch[0]), batch[1])

        def validation_step(self, batch):
            validate(net, [batch])

        def configure_optimizers(self):
            noted.append(self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    run = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=4 if resumed else 2,
        accumulate_grad_batches=2,
        val_check_interval=2,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    order = {"shuffle": True}
    if kind == "lightning-sampler":
        order = {"sampler": torch.utils.data.WeightedRandomSampler(points[:, 0].abs(), 77)}
    loaders = DataLoader(data, 6, **order), DataLoader(held_out, 6)
    run.fit(Module(), *loaders, ckpt_path=resumed and resumed / "last.ckpt")
    run.save_checkpoint("last.ckpt")
    return net


frameworks = {one.__name__: one for one in (accelerate, trainer, lightning)}
trained = frameworks.get(kind.partition("-")[0], plain)()
Path(f"sizes-{os.environ['RANK']}.json").write_text(json.dumps(sizes))
if os.environ["RANK"] == "0":
    torch.save({**trained.state_dict(), "noted": torch.tensor(noted)}, "weights.pt")
