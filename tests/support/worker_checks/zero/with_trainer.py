"""Cases for `loops.py` in which the Hugging Face Trainer trains a DeepSpeed engine under auto."""

import os

# On CPUs, the Trainer only uses DeepSpeed if Accelerate is not told to use the CPU.
os.environ.update(ACCELERATE_USE_CPU="false", ACCELERATE_TORCH_DEVICE="cpu")

import accelerate
import deepspeed
import loops
import pytest
import torch
import torch.distributed as dist
import transformers
from deepspeed.runtime.zero import GatheredParameters
from trickling import build, count_models, pretend_slow_network, train

STEPS = 24


class Model(torch.nn.Sequential):
    def forward(self, tokens, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(tokens), labels)}


def trainer_for(stage, *callbacks):
    config = loops.config_for(stage) | {"gradient_accumulation_steps": 1}
    arguments = transformers.TrainingArguments(
        "out",
        deepspeed=config,
        per_device_train_batch_size=4,
        max_grad_norm=0.3,
        max_steps=STEPS,
        learning_rate=0.01,
        optim="adamw_torch",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    torch.manual_seed(0)
    model = Model(torch.nn.Embedding(64, 10), torch.nn.Linear(10, 64))
    data = [{"tokens": n, "labels": (5 * n + 1) % 64} for n in range(64)]
    return transformers.Trainer(model, arguments, train_dataset=data, callbacks=list(callbacks))


class Subclass(transformers.Trainer):
    def train(self):
        return super().train()


def switches(stage):
    trainer = trainer_for(stage)
    trainer.__class__ = Subclass
    trainer.train()
    assert count_models(trainer.deepspeed) == 2
    trainer.deepspeed.destroy()
    return {}


class MovingAverage(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        frozen = loops.network().requires_grad_(False)
        self.engine = deepspeed.initialize(model=frozen, config=loops.config_for(3))[0]

    def on_step_end(self, args, state, control, model, **_):
        average, weight = self.engine.module[0].bias, model[1].bias
        with GatheredParameters([average, weight], modifier_rank=0):
            if dist.get_rank() == 0:
                average.data.lerp_(weight.data[: len(average)], 0.01)


def keeps_an_average():
    trainer = trainer_for(3, MovingAverage())
    trainer.train()
    assert count_models(trainer.deepspeed) == 1
    trainer.deepspeed.destroy()
    return {}


class OwnLoop(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        engine = train(build(2), STEPS)
        assert count_models(engine) == 1
        engine.destroy()
        raise StopIteration


def trains_another_engine_in_a_callback():
    """The Trainer is on the call stack, but it is not in control of this engine."""
    with pytest.raises(StopIteration):
        trainer_for(2, OwnLoop()).train()
    return {}


class SaveTheBest(transformers.TrainerCallback):
    """Evaluates on each rank, and asks for a save if the loss is below the workers' mean."""

    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == 12:
            with torch.no_grad():
                loss = model(torch.arange(64), (5 * torch.arange(64) + 1) % 64)["loss"]
            dist.all_reduce(total := loss.clone())
            control.should_save = bool(loss < total / dist.get_world_size())


def evaluates_on_each_rank(stage):
    trainer_for(stage, SaveTheBest()).train()


if __name__ == "__main__":
    # Accelerate would find no backend for CPUs, and count only one worker.
    backend = "gloo", accelerate.DistributedType.MULTI_CPU
    accelerate.PartialState._prepare_backend = lambda *_: backend
    pretend_slow_network()
    loops.main(globals())
