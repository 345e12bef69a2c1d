"""Hugging Face's Trainer with LoRA, on texts of different lengths."""

import argparse

import torch
from peft import LoraConfig, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--checkpointing", action="store_true")
arguments = parser.parse_args()

settings = TrainingArguments(
    output_dir="out",
    max_steps=11,
    save_steps=4,
    logging_steps=100,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    adam_epsilon=1e-4,
    gradient_checkpointing=arguments.checkpointing,
    dataloader_pin_memory=False,
    disable_tqdm=True,
    report_to=[],
)
set_seed(0)
sizes = {"vocab_size": 20, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, use_cache=False))
lora = LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["c_attn"], fan_in_fan_out=True)
model = get_peft_model(model, lora)
texts = []
for number in range(144):
    tokens, mask = torch.randint(20, (8,)), torch.arange(8) < 2 + number % 7
    labels = tokens.where(mask, -100)
    texts.append({"input_ids": tokens, "attention_mask": mask.long(), "labels": labels})

trainer = Trainer(model, settings, train_dataset=texts)
trainer.train(resume_from_checkpoint=arguments.resume)
if trainer.is_world_process_zero():
    torch.save(model.state_dict(), "weights.pt")
