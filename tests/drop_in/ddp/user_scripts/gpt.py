"""A language model in the manner of nanoGPT: `gpt.py [CHECKPOINT]`."""

import os
import sys

import torch
from torch import nn
from torch.distributed import destroy_process_group, init_process_group
from torch.nn.functional import cross_entropy, scaled_dot_product_attention
from torch.nn.parallel import DistributedDataParallel

ACCUMULATION, WORDS, WIDTH, LENGTH = 2, 20, 16, 8


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.norm, self.attention = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.words.weight = self.head.weight

    def forward(self, tokens, targets):
        x = self.words(tokens) + self.places(torch.arange(LENGTH))
        x = x + scaled_dot_product_attention(*self.attention(x).chunk(3, -1), is_causal=True)
        logits = self.head(self.norm(x))
        return logits, cross_entropy(logits.flatten(0, 1), targets.flatten())


def get_batch():
    text = (torch.randint(WORDS, (4, 1)) + 3 * torch.arange(LENGTH + 1)) % WORDS
    return text[:, :-1], text[:, 1:]


init_process_group(backend="gloo")
rank = int(os.environ["RANK"])
torch.manual_seed(1337 + rank)
model, first = GPT(), 0
scaler = torch.amp.GradScaler("cpu")
optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), eps=1e-4)
if sys.argv[1:]:
    checkpoint = torch.load(sys.argv[1])
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    first = checkpoint["step"]
model = DistributedDataParallel(model)

for step in range(first, first + 8):
    for group in optimizer.param_groups:
        group["lr"] = 0.01 * min(1, (step + 1) / 3)
    if step % 4 == 0 and rank == 0:
        model.eval()
        with torch.no_grad():
            print(f"step {step}: validation loss {model(*get_batch())[1]:.4f}")
        model.train()
        state = {"model": model.module.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(state | {"step": step}, "checkpoint.pt")
    for micro_step in range(ACCUMULATION):
        model.require_backward_grad_sync = micro_step == ACCUMULATION - 1
        _, loss = model(*get_batch())
        scaler.scale(loss / ACCUMULATION).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad(set_to_none=True)

if rank == 0:
    torch.save(model.module.state_dict(), "weights.pt")
destroy_process_group()
