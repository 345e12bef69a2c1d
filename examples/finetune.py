"""Fine-tune a language model from the Hugging Face hub with LoRA, on padded sequences.

pip install transformers peft
arignote run -n 2 examples/finetune.py                            on a few built-in sentences
arignote run -n 2 examples/finetune.py --text FILE --out FOLDER   on the lines of your own file

Sequences have different lengths, so a worker's loss is the mean over a different number of tokens
in every step. `replica.weighted` makes each token count once: n workers with batches of b compute
the same as one process with batches of n * b. The lines marked (arignote) are all that it takes.
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import arignote  # (arignote)

TEXT = """\
A worker is one process.
Every worker holds a copy of the model, and trains it on its own part of the data.
After the backward pass, the workers average their gradients.
They all take the same step.
A short sequence is padded until it is as long as the longest one in its batch.
Padding has no loss.
A worker that has seen more tokens counts for more in the average, and so every token counts once.
The last step of an epoch is often smaller than the others.
LoRA freezes the weights, and learns a product of two thin matrices beside them.
Only these matrices are sent.
The result does not depend on the number of workers.
"""

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument(
    "--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder"
)
parser.add_argument("--text", type=Path, help="a UTF-8 file with one sequence in each line")
parser.add_argument("--out", type=Path, help="a folder for the trained adapter")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--batch-size", type=int, default=2, help="sequences for each worker")
parser.add_argument("--max-length", type=int, default=128, help="longer lines are truncated")
parser.add_argument("--lr", type=float, default=1e-3)
args = parser.parse_args()

try:
    text = args.text.read_text(encoding="utf-8-sig") if args.text else TEXT
except (OSError, UnicodeDecodeError) as error:
    parser.error(f"cannot read {args.text} as UTF-8 text: {error}")
lines = [line for line in text.splitlines() if line.strip()]
if not lines:
    parser.error(f"{args.text} has no text")

torch.manual_seed(0)
device = arignote.device()  # (arignote)
tokenizer = AutoTokenizer.from_pretrained(args.model, padding_side="right")
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
model = AutoModelForCausalLM.from_pretrained(args.model)
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8)).to(device)
# Eval mode turns dropout off. With dropout, every worker would draw masks of its own.
model.eval()


def collate(sequences):
    batch = tokenizer(
        [sequence + tokenizer.eos_token for sequence in sequences],
        padding=True,
        truncation=True,
        max_length=args.max_length,
        return_tensors="pt",
    )
    batch["labels"] = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    return batch


order = torch.Generator().manual_seed(0)
loader = DataLoader(lines, args.batch_size, shuffle=True, collate_fn=collate, generator=order)
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], args.lr)
replica = arignote.attach(model, optimizer)  # (arignote)
loader = replica.shard(loader)  # (arignote)

for epoch in range(args.epochs):
    total = seen = 0.0
    for batch in loader:
        batch = batch.to(device)
        # The model predicts each token from those before it, so the first one has no loss.
        tokens = int((batch["labels"][:, 1:] != -100).sum())
        loss = model(**batch).loss
        optimizer.zero_grad()
        replica.weighted(loss, tokens).backward()  # (arignote)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if loader.samples:  # (arignote) It is 0 if this worker only repeats another's batch.
            total, seen = total + loss.item() * tokens, seen + tokens
    mean = replica.mean(total / max(seen, 1), seen)  # (arignote)
    arignote.print(f"epoch {epoch + 1}: loss {mean:.4f} per token")  # (arignote)

if args.out and arignote.is_main():  # (arignote)
    model.save_pretrained(args.out)
