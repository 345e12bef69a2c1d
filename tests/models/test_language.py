"""Language models: formulas, causality, generated tokens, and resuming."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from arignote.base.errors import UserError
from arignote.data.base import Batch
from arignote.models.language import CharLSTM, CharLSTMModule, Decoder, GPTNano
from arignote.models.layers import Attention

K, CONTEXT = 7, 12
TEXT = "To be, or not to be, that is the question: " * 12
SMALL = {"train.epochs": 2, "train.batch_size": 8}


def decoder(dropout: float = 0.0) -> Decoder:
    torch.manual_seed(0)
    return Decoder(K, CONTEXT, layers=2, width=16, heads=4, dropout=dropout).eval()


def char_lstm() -> CharLSTMModule:
    torch.manual_seed(0)
    return CharLSTMModule(K, embedding=8, width=16, dropout=0.2).eval()


def tokens(*shape: int, seed: int = 1) -> torch.Tensor:
    return torch.randint(K, shape, generator=torch.Generator().manual_seed(seed))


@pytest.fixture
def narrow(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("layers", 2), ("width", 16), ("heads", 4)):
        monkeypatch.setattr(GPTNano, name, value)


@pytest.fixture
def text(tmp_path: Any) -> dict[str, object]:
    (tmp_path / "text.txt").write_text(TEXT)
    return {"run.data": f"text:{tmp_path / 'text.txt'},length={CONTEXT}"} | SMALL


@pytest.mark.parametrize("make", [decoder, char_lstm])
def test_a_later_token_never_changes_an_earlier_score(make: Any) -> None:
    module, one = make(), tokens(3, CONTEXT)
    for changed in range(CONTEXT):
        other = one.clone()
        other[:, changed] = (other[:, changed] + 1) % K
        before, after = module(one), module(other)
        torch.testing.assert_close(before[:, :changed], after[:, :changed], atol=1e-6, rtol=0)
        assert not torch.allclose(before[:, changed], after[:, changed], atol=1e-4)


@pytest.mark.parametrize(("kind", "make"), [(GPTNano, decoder), (CharLSTM, char_lstm)])
@torch.no_grad()
def test_the_loss_is_in_nats_per_token(kind: Any, make: Any) -> None:
    model, batch = kind(), Batch(tokens(3, CONTEXT), tokens(3, CONTEXT, seed=2))
    model.module = make()
    shares = torch.log_softmax(model.module(batch.inputs), dim=-1)
    of_targets = [
        float(shares[n, t, batch.targets[n, t]]) for n in range(3) for t in range(CONTEXT)
    ]
    assert float(model.loss(batch)) == pytest.approx(-sum(of_targets) / len(of_targets), abs=1e-5)
    for parameter in model.module.parameters():
        parameter.data.zero_()
    assert float(model.loss(batch)) == pytest.approx(math.log(K), abs=1e-6)


def test_attention_follows_its_formula() -> None:
    torch.manual_seed(3)
    attention, x = Attention(12, 3, causal=True), torch.randn(2, 5, 12)
    q, k, v = attention.qkv(x).chunk(3, dim=-1)
    parts = []
    for head in range(3):
        columns = slice(4 * head, 4 * head + 4)
        scores = q[..., columns] @ k[..., columns].transpose(1, 2) / 2
        scores = scores.masked_fill(torch.ones(5, 5).triu(1).bool(), -math.inf)
        parts.append(scores.softmax(dim=-1) @ v[..., columns])
    torch.testing.assert_close(attention(x), attention.proj(torch.cat(parts, dim=-1)))


@torch.no_grad()
def test_initial_weights_of_gpt2() -> None:
    torch.manual_seed(0)
    module = Decoder(50, 64, layers=8, width=64, heads=4, dropout=0.1)
    for name, parameter in module.named_parameters():
        if name.endswith("bias"):
            assert not parameter.any()
        elif "norm" in name:
            assert (parameter == 1).all()
        else:
            expected = 0.02 / 4 if name.endswith(("proj.weight", "fc2.weight")) else 0.02
            assert float(parameter.std()) == pytest.approx(expected, rel=0.1), name


@pytest.mark.parametrize(("kind", "make"), [(GPTNano, decoder), (CharLSTM, char_lstm)])
def test_generate(kind: Any, make: Any) -> None:
    model = kind()
    model.module, model.dataset = make(), SimpleNamespace(sample_shape=(CONTEXT,))
    prompt, count = tokens(1, 3), CONTEXT + 5

    def draw(temperature: float, seed: int = 0) -> list[int]:
        random = torch.Generator().manual_seed(seed)
        drawn = model.generate(prompt, count, temperature, random)
        assert drawn.shape == (1, count)
        assert drawn.dtype == torch.int64
        return [int(token) for token in drawn[0]]

    expected = prompt
    for _ in range(count):
        best = model.module(expected[:, -CONTEXT:])[:, -1].argmax(dim=-1, keepdim=True)
        expected = torch.cat([expected, best], dim=1)
    assert draw(0.0) == draw(1e-6, seed=1) == expected[0, 3:].tolist()
    assert draw(1.0) == draw(1.0) != draw(1.0, seed=1)
    assert set(draw(100.0)) <= set(range(K))


def test_tokens_are_sampled_by_their_probabilities() -> None:
    model = GPTNano()
    scores = torch.tensor([0.0, 1.0, 2.0, -math.inf])
    model.module = torch.nn.Module()
    model.module.forward = lambda tokens: scores.expand(*tokens.shape, 4)  # type: ignore[method-assign]
    model.dataset = SimpleNamespace(sample_shape=(CONTEXT,))  # type: ignore[assignment]
    drawn = model.generate(tokens(1, 1), 4000, 0.5, torch.Generator().manual_seed(0))
    counts = torch.bincount(drawn[0], minlength=4) / 4000
    torch.testing.assert_close(counts, torch.softmax(scores / 0.5, dim=0), atol=0.03, rtol=0)


@pytest.mark.usefixtures("narrow")
@pytest.mark.parametrize("name", ["gpt-nano", "char-lstm"])
def test_resuming_gives_the_same_weights(train: Any, text: Any, name: str) -> None:
    # One worker: those of a test are threads, and would share one stream of dropout.
    settings = text | {"run.model": name}
    straight = train(1, settings, folder="straight")
    train(1, settings, folder="stopped", stop_at=6)
    assert train(1, settings, folder="stopped", resume=True).sha == straight.sha
    (begin,) = [event for event in straight.events if event["event"] == "begin"]
    assert begin["sample_name"] == "sequences"


@pytest.mark.parametrize("name", ["gpt-nano", "char-lstm"])
def test_data_that_is_not_text(train: Any, name: str) -> None:
    message = rf"^{name} is a language model, but digits is not a plain text dataset\. Pass --data"
    with pytest.raises(UserError, match=message):
        train(1, {"run.model": name, "run.data": "digits"})
