"""A Trainer script that saves, rotates, loads its best model, and resumes if it can."""

import json
import sys
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

output_dir, steps = sys.argv[2], int(sys.argv[3])
last = get_last_checkpoint(output_dir) if Path(output_dir).is_dir() else None
torch.manual_seed(0)
sizes = {"hidden_size": 64, "intermediate_size": 256, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=64, num_hidden_layers=1, **sizes))
arguments = TrainingArguments(
    output_dir,
    per_device_train_batch_size=2,
    learning_rate=1e-3,
    lr_scheduler_type="constant",
    max_steps=steps,
    eval_strategy="steps",
    eval_steps=2,
    save_steps=2,
    save_total_limit=2,
    load_best_model_at_end=True,
    # So the first checkpoint stays the best, and its weights differ from the last.
    greater_is_better=True,
    disable_tqdm=True,
)
data = [{"input_ids": text, "labels": text} for text in torch.arange(64).view(8, 8)]
trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data)
trainer.train(resume_from_checkpoint=last)
facts = {
    "resumed": last and Path(last).name,
    "best": Path(trainer.state.best_model_checkpoint).name,
    "is_best": abs(trainer.evaluate()["eval_loss"] - trainer.state.best_metric) < 1e-6,
}
Path(f"result-{arguments.process_index}.json").write_text(json.dumps(facts))
