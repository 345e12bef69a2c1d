"""A small GPT with gradient accumulation, clipping and a GradScaler, after karpathy/nanoGPT."""

import argparse
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--batch-size", type=int, default=12)
parser.add_argument("--max-iters", type=int, default=4)
args = parser.parse_args()
block_size, n_embd, gradient_accumulation_steps, grad_clip = 16, 16, 3, 1.0
torch.manual_seed(1337)

text = Path(__file__).read_text()
stoi = {ch: i for i, ch in enumerate(sorted(set(text)))}
data = torch.tensor([stoi[ch] for ch in text])


def get_batch():
    ix = torch.randint(len(data) - block_size, (args.batch_size,))
    x = torch.stack([data[i : i + block_size] for i in ix])
    y = torch.stack([data[i + 1 : i + 1 + block_size] for i in ix])
    return x, y


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.wte = nn.Embedding(len(stoi), n_embd)
        self.wpe = nn.Embedding(block_size, n_embd)
        self.block = nn.TransformerEncoderLayer(
            n_embd, 2, 32, dropout=0.0, batch_first=True, norm_first=True
        )
        self.lm_head = nn.Linear(n_embd, len(stoi), bias=False)
        self.wte.weight = self.lm_head.weight

    def forward(self, idx, targets):
        x = self.wte(idx) + self.wpe(torch.arange(block_size))
        mask = nn.Transformer.generate_square_subsequent_mask(block_size).to(x)
        logits = self.lm_head(self.block(x, mask))
        return F.cross_entropy(logits.view(-1, len(stoi)), targets.view(-1))


model = GPT()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2, betas=(0.9, 0.95))
scaler = torch.amp.GradScaler("cpu")
for iter_num in range(args.max_iters):
    for micro_step in range(gradient_accumulation_steps):
        X, Y = get_batch()
        loss = model(X, Y) / gradient_accumulation_steps
        scaler.scale(loss).backward()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), grad_clip)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad(set_to_none=True)
    print(f"iter {iter_num}: loss {loss.item() * gradient_accumulation_steps:.4f}")
