"""A Trainer script in bf16, whose last worker is killed once, soon after a checkpoint.

Each worker always gets the same texts, which share no word with those of the others.
"""

import json
import os
import signal
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

SAVED_STEP, FATAL_STEP, STEPS = 14, 18, 27
TEXTS = torch.arange(64).view(8, 8)


class Witness(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        facts.update(first_step=state.global_step, first_loss=loss_on_all_texts())

    def on_step_end(self, args, state, control, **_):
        is_last_worker = args.process_index == args.world_size - 1
        if is_last_worker and state.global_step == FATAL_STEP and facts["first_step"] == 0:
            os.kill(os.getpid(), signal.SIGKILL)


@torch.no_grad()
def loss_on_all_texts():
    texts = TEXTS.to(model.device)
    return model(texts, labels=texts).loss.item()


def note_output(module, inputs, output):
    if torch.is_grad_enabled():
        facts.update(device=str(output.device), dtype=str(output.dtype))


facts = {}
torch.manual_seed(0)
# The gradients must be large enough for a hand-over to pay.
sizes = {"hidden_size": 128, "intermediate_size": 1024, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=TEXTS.numel(), num_hidden_layers=1, **sizes))
model.lm_head.register_forward_hook(note_output)
arguments = TrainingArguments(
    "out",
    bf16=True,
    ddp_find_unused_parameters=False,
    per_device_train_batch_size=2,
    train_sampling_strategy="sequential",
    learning_rate=1e-3,
    lr_scheduler_type="constant",
    max_steps=STEPS,
    save_steps=SAVED_STEP,
    disable_tqdm=True,
)
data = [{"input_ids": text, "labels": text} for text in TEXTS] * STEPS
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Witness])
trainer.train()
facts.update(last_step=trainer.state.global_step, last_loss=loss_on_all_texts())
Path(f"result-{arguments.process_index}.json").write_text(json.dumps(facts))
