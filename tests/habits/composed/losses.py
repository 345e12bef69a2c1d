"""The axis of losses. Each habit returns the loss of one of `passes` accumulated batches.

Options:

    shortest   targets are padded with -100, and keep at least this many tokens
    count      returns what the habit passes to `replica.weighted` for some targets
"""

from __future__ import annotations

import torch
import torch.nn.functional as F

from composed.habit import AXES, Refusal

loss = AXES["loss"]
CLASS_WEIGHTS = torch.tensor([9.0, 1.0, 0.25], dtype=torch.float64)


def cross_entropy(outputs, targets, **options):
    return F.cross_entropy(outputs.flatten(0, 1), targets.flatten(), **options)


def tokens(targets):
    return (targets != -100).sum()


@loss(traits=["by rows"], often=6)
def mean(run, x, y, passes):
    return cross_entropy(run.forward(x), y) / passes


@loss(traits=["by rows", "by worker"], excludes=["collective"])
def summed(run, x, y, passes):
    return cross_entropy(run.forward(x), y, reduction="sum") / 8


@loss(traits=["by rows", "by worker"], excludes=["collective"], shortest=1)
def padded_but_not_weighted(run, x, y, passes):
    return mean(run, x, y, passes)


@loss(shortest=1, count=tokens)
def weighted(run, x, y, passes):
    return run.door.weighted(cross_entropy(run.forward(x), y), int(tokens(y)))


@loss(count=lambda y: CLASS_WEIGHTS[y].sum())
def weighted_classes(run, x, y, passes):
    value = cross_entropy(run.forward(x), y, weight=CLASS_WEIGHTS)
    return run.door.weighted(value, CLASS_WEIGHTS[y].sum())


@loss(traits=["may be zero"], shortest=0, count=tokens)
def weighted_with_count_zero(run, x, y, passes):
    """Without tokens, the loss and its gradient are NaN."""
    total = cross_entropy(run.forward(x), y, reduction="none").mul(y.flatten() != -100).sum()
    return run.door.weighted(total / tokens(y), tokens(y))


@loss(traits=["penalty"], shortest=0, count=tokens)
def weighted_with_weight_penalty(run, x, y, passes):
    penalty = run.net.head.weight.square().sum() + run.net.stem.bias.square().sum()
    return weighted_with_count_zero(run, x, y, passes) + 0.1 * penalty / passes


@loss(traits=["penalty"], shortest=0, count=tokens)
def weighted_with_output_penalty(run, x, y, passes):
    outputs = run.forward(x)
    value = run.door.weighted(cross_entropy(outputs, y), tokens(y))
    return 0.5 * value + outputs.square().mean() / passes


@loss(traits=["by rows", "second order"])
def gradient_penalty(run, x, y, passes):
    outputs = run.forward(x.requires_grad_())
    (slope,) = torch.autograd.grad(outputs.sin().sum(), x, create_graph=True)
    return (cross_entropy(outputs, y) + (slope - 1).square().mean()) / passes


GATHERS = {"traits": ["by rows", "collective"], "excludes": ["local"]}


@loss(**GATHERS)
def contrastive_of_all_rows(run, x, y, passes):
    outputs = run.door.all_gather(run.forward(x))
    scores = outputs[:, 0] @ outputs[:, 1].T * run.net.head.bias[0].exp()
    return (F.cross_entropy(scores, torch.arange(len(scores))) + scores.square().mean()) / passes


@loss(**GATHERS)
def contrastive_of_own_rows(run, x, y, passes):
    outputs = run.forward(x)
    keys, labels = run.door.all_gather(outputs[:, 1]), run.door.all_gather(y[:, 0])
    scores = outputs[:, 0] @ keys.T + (y[:, :1] == labels)
    return (scores.logsumexp(1) - (outputs[:, 0] * outputs[:, 2]).sum(1)).mean() / passes


@loss(traits=["collective", "penalty"], excludes=["local"], shortest=0, count=tokens)
def contrastive_beside_weighted(run, x, y, passes):
    outputs = run.forward(x)
    scores = outputs[:, 0] @ run.door.all_gather(outputs[:, 1]).T
    value = run.door.weighted(cross_entropy(outputs, y), tokens(y))
    return value + scores.logsumexp(1).mean() / passes


@loss(traits=["collective", "may be zero"], excludes=["local"], shortest=0, count=tokens)
def weighted_of_all_rows(run, x, y, passes):
    outputs = run.forward(x)
    centered = outputs - run.door.all_gather(outputs).mean(0) / 2
    return run.door.weighted(cross_entropy(centered, y), tokens(y))


@loss(traits=["by rows", "collective", "second order"], excludes=["local"])
def forces_between_all_rows(run, x, y, passes):
    places = run.forward(x.requires_grad_())[:, 0]
    energy = (places @ run.door.all_gather(places).T).cos().sum()
    (force,) = torch.autograd.grad(energy, x, create_graph=True)
    return (force - 1).square().mean() / passes


@loss(
    traits=["by rows", "may be zero"],
    excludes=["collective", "statistic", "autograd.grad"],
    refusals=[Refusal("no gradient|constant")],
    shortest=0,
)
def constant_without_targets(run, x, y, passes):
    outputs = run.forward(x)
    if not tokens(y):
        return torch.zeros((), requires_grad=True)
    return cross_entropy(outputs, y, reduction="sum") / y.numel() / passes
