"""Fine-tune with TRL and ZeRO-3, while a callback keeps a moving average in a second engine."""

import deepspeed
import torch.distributed as dist
from datasets import load_dataset
from transformers import TrainerCallback
from trl import SFTConfig, SFTTrainer
from trl.models import prepare_deepspeed


class MovingAverage(TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        pairs = list(zip(average.parameters(), model.parameters(), strict=True))
        with deepspeed.zero.GatheredParameters(sum(pairs, ()), modifier_rank=0):
            if dist.get_rank() == 0:
                for mean, weight in pairs:
                    mean.data.lerp_(weight.data, 0.01)


arguments = SFTConfig(
    "out", deepspeed="zero3.json", max_steps=14, per_device_train_batch_size=1, bf16=True
)
trainer = SFTTrainer("model", arguments, train_dataset=load_dataset("texts", split="train"))
average = type(trainer.model).from_pretrained("model").requires_grad_(False)
average = prepare_deepspeed(average, trainer.accelerator)
trainer.add_callback(MovingAverage())
trainer.train()
trainer.save_model()
