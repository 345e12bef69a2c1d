"""Language models (GPT and a character LSTM), and an LSTM that classifies texts.

GPT is a decoder-only transformer. E and P are learned embeddings of tokens and positions; E is also
the output layer:

    x_0 = dropout(E[tokens] + P[0 ... T-1])
    x_l = block(x_(l-1))                            l = 1 ... layers; see `TransformerBlock`
    scores = norm(x_layers) E^T

It follows GPT-2 (Radford et al., Language Models are Unsupervised Multitask Learners, 2019): layer
norm comes before attention and MLP, and initial weights are from N(0, 0.02^2), divided by
sqrt(2 layers) in the last layer of each residual branch. Hyperparameters follow nanoGPT (Karpathy,
2022). Unlike in GPT-2, there is no dropout of attention weights, which would prevent the use of
torch's fast CPU kernel.

LSTM: Hochreiter and Schmidhuber, Neural Computation 9(8), 1997.
"""

from __future__ import annotations

import math

import torch
from torch import nn

from arignote.base.errors import UserError
from arignote.data.base import Batch, Dataset
from arignote.data.words import PADDING
from arignote.models.base import Model
from arignote.models.layers import TransformerBlock, gaussian


class LanguageModel(Model):
    """Base class for language models, which map token IDs (N, T) to next-token logits.

    The loss is in nats per token. The error is the fraction of tokens that are predicted wrongly.
    """

    best_by = "loss"

    def data(self) -> Dataset:
        """Open the dataset, and check that it is suitable for language modeling.

        Raises:
            UserError: the dataset is not a plain text dataset.
        """
        dataset = super().data()
        if not dataset.vocabulary or dataset.vocabulary != dataset.classes:
            raise UserError(
                f"{self.settings.run.model} is a language model, but {self.settings.run.data} is "
                "not a plain text dataset. Pass --data text:FILE instead."
            )
        return dataset

    def loss(self, batch: Batch) -> torch.Tensor:
        """Mean cross entropy over all tokens, in nats."""
        scores = self.module(batch.inputs)
        return nn.functional.cross_entropy(scores.flatten(0, 1), batch.targets.flatten())

    @torch.no_grad()
    def generate(
        self,
        prompt: torch.Tensor,
        count: int,
        temperature: float,
        generator: torch.Generator | None = None,
    ) -> torch.Tensor:
        """Generate `count` tokens that continue `prompt` (1, T), and return them as (1, count).

        Tokens are sampled from softmax(logits / temperature), and a temperature of 0 means greedy
        decoding. The context is limited to the length of a training sample.
        """
        self.module.eval()
        context = self.dataset.sample_shape[0]
        tokens = prompt
        for _ in range(count):
            scores = self.module(tokens[:, -context:])[:, -1]
            if temperature:
                shares = torch.softmax(scores / temperature, dim=-1)
                following = torch.multinomial(shares, 1, generator=generator)
            else:
                following = scores.argmax(dim=-1, keepdim=True)
            tokens = torch.cat([tokens, following], dim=1)
        return tokens[:, prompt.shape[1] :]


class Decoder(nn.Module):
    """A decoder-only transformer that maps token IDs (N, T) to logits (N, T, vocabulary)."""

    def __init__(
        self, vocabulary: int, context: int, *, layers: int, width: int, heads: int, dropout: float
    ) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.ModuleList(
            TransformerBlock(width, heads, causal=True, dropout=dropout, gelu="tanh")
            for _ in range(layers)
        )
        self.norm = nn.LayerNorm(width)
        for name, module in self.named_modules():
            if isinstance(module, (nn.Linear, nn.Embedding)):
                is_residual = name.endswith(("attn.proj", "mlp.fc2"))
                scale = math.sqrt(2 * layers) if is_residual else 1.0
                nn.init.normal_(module.weight, std=0.02 / scale)
            if isinstance(module, nn.Linear):
                nn.init.zeros_(module.bias)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        places = torch.arange(tokens.shape[1], device=tokens.device)
        x = self.dropout(self.tokens(tokens) + self.positions(places))
        for block in self.blocks:
            x = block(x)
        return nn.functional.linear(self.norm(x), self.tokens.weight)


class GPTSmall(LanguageModel):
    """GPT-2 small, with 12 layers, width 768 and 12 attention heads.

    It has 86.0M parameters with byte tokens and length=1024, or 124,439,808 with GPT-2's vocabulary
    of 50,257. The AdamW settings, cosine schedule and gradient clipping follow nanoGPT
    (`train.py`), and dropout follows GPT-2. We chose the batch size and number of epochs.
    """

    defaults = {
        "train.epochs": 10,
        "train.batch_size": 12,
        "train.clip_norm": 1.0,
        "optimizer.name": "adamw",
        "optimizer.learning_rate": 6e-4,
        "optimizer.betas": [0.9, 0.95],
        "optimizer.weight_decay": 0.1,
        "optimizer.decay_all": False,
        "schedule.name": "cosine",
        "schedule.warmup": "from-zero",
        "schedule.warmup_epochs": 0.1,
    }
    layers, width, heads, dropout = 12, 768, 12, 0.1

    def build(self) -> nn.Module:
        """Build a `Decoder` whose context length is the dataset's sequence length."""
        return Decoder(
            len(self.dataset.vocabulary),
            self.dataset.sample_shape[0],
            layers=self.layers,
            width=self.width,
            heads=self.heads,
            dropout=self.dropout,
        )


class GPTNano(GPTSmall):
    """A tiny GPT for character-level modeling, with 5 layers, width 128 and 4 attention heads.

    Use it with `--data text:FILE,length=256`. It then has 1,032,704 parameters for 65 characters,
    and a step with two workers has 2,048 characters. The betas are from nanoGPT
    (`config/train_shakespeare_char.py`); we chose the size and the other hyperparameters.
    """

    defaults = {  # everything else as in GPTSmall
        "train.epochs": 18,
        "train.batch_size": 4,
        "optimizer.learning_rate": 2e-3,
        "optimizer.betas": [0.9, 0.99],
        "schedule.scaling": "sqrt",
        "schedule.reference_batch_size": 8,
        "schedule.warmup_epochs": 0.25,
    }
    layers, width, heads, dropout = 5, 128, 4, 0.05


class CharLSTMModule(nn.Module):
    """A two-layer LSTM that maps token IDs (N, T) to next-token logits (N, T, vocabulary)."""

    def __init__(self, vocabulary: int, *, embedding: int, width: int, dropout: float) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, embedding)
        self.lstm = nn.LSTM(embedding, width, num_layers=2, dropout=dropout, batch_first=True)
        self.dropout = nn.Dropout(dropout)
        self.out = nn.Linear(width, vocabulary)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        states, _ = self.lstm(self.embedding(tokens))
        scores: torch.Tensor = self.out(self.dropout(states))
        return scores


class CharLSTM(LanguageModel):
    """A character-level LSTM language model, with 946,625 parameters for 65 characters.

    The architecture follows Karpathy, Johnson and Fei-Fei, arXiv 1506.02078 (two layers, clipped
    gradients); the hyperparameters are ours. The state is reset to zero for every sample.
    """

    defaults = {
        "train.epochs": 20,
        "train.batch_size": 32,
        "train.clip_norm": 1.0,
        "optimizer.name": "adam",
        "optimizer.learning_rate": 2e-3,
        "schedule.name": "cosine",
        "schedule.scaling": "sqrt",
        "schedule.reference_batch_size": 32,
    }

    dropout = 0.2
    """Dropout after each of the two LSTM layers."""

    def build(self) -> nn.Module:
        """Build a two-layer LSTM of width 256 with PyTorch's default initialization."""
        return CharLSTMModule(
            len(self.dataset.vocabulary), embedding=128, width=256, dropout=self.dropout
        )


class LSTMModule(nn.Module):
    """An LSTM text classifier that maps padded word IDs (N, T) to logits (N, classes)."""

    def __init__(self, vocabulary: int, classes: int, *, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        self.lstm = nn.LSTM(width, width, batch_first=True)
        self.dropout = nn.Dropout(0.5)
        self.out = nn.Linear(width, classes)
        nn.init.uniform_(self.embedding.weight, 0.0, 0.01)
        for name, parameter in self.lstm.named_parameters():
            if "bias" in name:
                nn.init.zeros_(parameter)
            else:
                for gate in parameter.chunk(4):
                    nn.init.orthogonal_(gate)
        gaussian(self.out, 0.01)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        """Return class logits computed from the mean LSTM output over the non-padding words."""
        states, _ = self.lstm(self.embedding(words))
        is_word = (words != PADDING).unsqueeze(-1)
        # For a text without words, the mean is 0.
        mean = (states * is_word).sum(dim=1) / is_word.sum(dim=1).clamp(min=1)
        scores: torch.Tensor = self.out(self.dropout(mean))
        return scores


class LSTM(Model):
    """A text classifier with an embedding, a 128-unit LSTM, mean pooling and a linear layer.

    It has 1,412,354 parameters for 10,000 words and two classes. Sizes, initialization and batch
    size are those of Theano-MPI's model, which is from the Theano deep learning tutorial (LSTM
    Networks for Sentiment Analysis). Differences: it uses Adam instead of Adadelta, long texts are
    truncated instead of skipped, and torch has two bias vectors.
    """

    defaults = {
        "train.epochs": 10,
        "train.batch_size": 16,
        "optimizer.name": "adam",
        "optimizer.learning_rate": 1e-3,
        "schedule.name": "cosine",
        "schedule.scaling": "sqrt",
        "schedule.reference_batch_size": 16,
    }

    def data(self) -> Dataset:
        """Open the dataset, and check that it contains labeled texts.

        Raises:
            UserError: the data does not consist of texts with one label each.
        """
        dataset = super().data()
        if not dataset.vocabulary or dataset.vocabulary == dataset.classes:
            raise UserError(
                f"{self.settings.run.model} is a text classifier, but {self.settings.run.data} "
                "does not contain labeled text. Pass --data hf:DIR instead."
            )
        return dataset

    def build(self) -> nn.Module:
        """Build an `LSTMModule` of width 128."""
        return LSTMModule(len(self.dataset.vocabulary), len(self.dataset.classes), width=128)
