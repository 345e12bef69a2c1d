"""Predict the next word with an LSTM and a handwritten SGD update, modeled on
pytorch/examples/word_language_model."""

import argparse

import torch
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--batch-size", type=int, default=12)
parser.add_argument("--bptt", type=int, default=5)
parser.add_argument("--clip", type=float, default=0.25)
args = parser.parse_args()
torch.manual_seed(1111)

VOCABULARY, WORDS = 23, 1200


def batchify(data, bsz):
    nbatch = data.size(0) // bsz
    return data.narrow(0, 0, nbatch * bsz).view(bsz, -1).t().contiguous()


def get_batch(source, i):
    seq_len = min(args.bptt, len(source) - 1 - i)
    return source[i : i + seq_len], source[i + 1 : i + 1 + seq_len].reshape(-1)


class RNNModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Embedding(VOCABULARY, 16)
        self.rnn = nn.LSTM(16, 16)
        self.decoder = nn.Linear(16, VOCABULARY)
        self.decoder.weight = self.encoder.weight

    def forward(self, input, hidden):
        output, hidden = self.rnn(self.encoder(input), hidden)
        return self.decoder(output).view(-1, VOCABULARY), hidden


corpus = (torch.arange(WORDS) ** 2 + torch.randint(0, 3, (WORDS,))) % VOCABULARY
train_data = batchify(corpus, args.batch_size)
model = RNNModel()
criterion = nn.CrossEntropyLoss()
lr = 5.0

hidden = None
for batch, i in enumerate(range(0, train_data.size(0) - 1, args.bptt)):
    data, targets = get_batch(train_data, i)
    model.zero_grad()
    if hidden is not None:
        hidden = tuple(h.detach() for h in hidden)
    output, hidden = model(data, hidden)
    loss = criterion(output, targets)
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), args.clip)
    for p in model.parameters():
        p.data.add_(p.grad, alpha=-lr)
    if batch % 5 == 0:
        print(f"| {batch:5d} batches | loss {loss.item():5.2f}")
