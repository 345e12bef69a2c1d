"""The Trainer, with other tokens on each of two workers: `two_languages.py RULE...`.

For each rule, a worker saves its losses on both workers' texts, and the `train_loss` of some first
steps that change no weight.
"""

import json
import os
import sys
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

rank = int(os.environ["RANK"])
counting = (torch.arange(96)[:, None] + torch.arange(8)) % 8
texts = [counting, 15 - counting]


def train(model, **options):
    settings = TrainingArguments(
        "out",
        use_cpu=True,
        per_device_train_batch_size=6,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
        **options,
    )
    # The Trainer would count the first label, which nothing predicts.
    rows = [
        {"input_ids": row, "labels": row.where(torch.arange(8) > 0, -100)} for row in texts[rank]
    ]
    return Trainer(model, settings, train_dataset=rows).train().training_loss


for rule in sys.argv[1:]:
    os.environ["ARIGNOTE_RULE"] = rule
    torch.manual_seed(0)
    zeros = ("resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id")
    shape = {"vocab_size": 16, "n_positions": 8, "n_embd": 32, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**shape, **dict.fromkeys(zeros, 0)))
    with torch.no_grad():
        result = {"first": model(texts[rank], labels=texts[rank]).loss.item()}
    result["train_loss"] = train(model, max_steps=7, logging_steps=4, learning_rate=0.0)
    train(model, max_steps=120, learning_rate=0.01)
    with torch.no_grad():
        result["losses"] = [model(one, labels=one).loss.item() for one in texts]
    Path(f"{rule}-{rank}.json").write_text(json.dumps(result))
