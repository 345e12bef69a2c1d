"""Optimizers that communicate, and other large collectives: `communicating.py NAME...`.

Each worker prints each name, and then its error, if there is one.
"""

import atexit
import gc
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
WORLD = dist.group.WORLD
WIDTH = 16
RATE = 0.01


class Custom(torch.optim.Optimizer):
    """Its step is a function of the matrices. Each worker updates the biases by itself."""

    def __init__(self, parameters, update):
        super().__init__(parameters, {"lr": RATE})
        self.update = update

    def step(self, closure=None):
        if closure is not None:
            closure()
        parameters = self.param_groups[0]["params"]
        with torch.no_grad():
            descend([one for one in parameters if one.ndim == 1])
            self.update([one for one in parameters if one.ndim == 2])


def descend(weights):
    for one in weights:
        one -= RATE * one.grad


def own_of(weights):
    return weights[rank::size]


def train(update, *, layers=4, before=None, after=None, in_closure=False, steps=12):
    torch.manual_seed(0)
    model = DistributedDataParallel(
        nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    )
    matrices = [layer.weight for layer in model.module]
    optimizer = Custom(model.parameters(), update)
    torch.manual_seed(1 + rank)

    def closure():
        optimizer.zero_grad()
        # Each worker has only some of the inputs, so the first gradient has many zeros.
        inputs = torch.randn(8, WIDTH) * (torch.arange(WIDTH) % size == rank)
        (model(inputs) - inputs).square().sum().backward()

    for step in range(steps):
        if not in_closure:
            closure()
        if before:
            before(matrices, step)
        optimizer.step(closure if in_closure else None)
        if after:
            with torch.no_grad():
                after(matrices)


def broadcast_from_owners(weights):
    for number, one in enumerate(weights):
        dist.broadcast(one.data, number % size)


def gather_weights(weights):
    descend(own_of(weights))
    padded = weights + [torch.ones(WIDTH, WIDTH) for _ in range(-len(weights) % size)]
    for start in range(0, len(weights), size):
        dist.all_gather(padded[start : start + size], padded[start + rank].clone())


def average(weights, *_):
    for work in [dist.all_reduce(one.grad, async_op=True) for one in weights]:
        work.wait()
    for one in weights:
        one.grad /= size


def gathers_weights():
    train(gather_weights)


def gathers_one_padded_matrix():
    train(gather_weights, layers=1)


def gathers_in_closure():
    train(gather_weights, in_closure=True)


def broadcasts_weights():
    train(lambda weights: (descend(own_of(weights)), broadcast_from_owners(weights)))


def gathers_updates():
    def update(weights):
        own = torch.stack([one.grad for one in own_of(weights)]).bfloat16()
        parts = [torch.empty_like(own) for _ in range(size)]
        dist.all_gather(parts, own, async_op=True).wait()
        for number, one in enumerate(weights):
            one.mul_(0.999).sub_(RATE * parts[number % size][number // size])

    train(update, layers=2 * size)


def sums_padded_updates():
    def update(weights):
        updates = torch.zeros(len(weights), WIDTH, WIDTH)
        updates[rank::size] = torch.stack([one.grad for one in own_of(weights)])
        for one, change in zip(weights, functional.all_reduce(updates, "sum", WORLD), strict=True):
            one -= RATE * change

    train(update)


def wraps_an_optimizer_of_its_part():
    inner = []

    def update(weights):
        if not inner:
            inner.append(torch.optim.Adam(own_of(weights), RATE))
        inner[0].step()
        broadcast_from_owners(weights)

    train(update)


def divides_and_averages_the_rest():
    def update(weights):
        average(weights[:2])
        descend(weights[:2])
        descend(own_of(weights[2:]))
        broadcast_from_owners(weights[2:])

    train(update)


def tells_shapes_and_owners():
    def update(weights):
        shapes = torch.tensor(weights[0].shape)
        dist.all_gather([shapes.clone() for _ in range(size)], shapes)
        dist.broadcast_object_list([0, 1])
        descend(own_of(weights))
        broadcast_from_owners(weights)

    train(update)


def sum_masked(part):
    def update(weights):
        for one in weights:
            masked = one.grad * (torch.rand_like(one) < part)
            dist.all_reduce(masked)
            one -= RATE * masked

    train(update)


def sums_a_tenth():
    sum_masked(0.1)


def sums_as_much_as_a_division():
    sum_masked(1 / size)


def divide_after(total_of):
    def update(weights):
        for one in weights:
            one.grad = total_of(one.grad) / size
        gather_weights(weights)

    train(update)


def averages_in_bytes():
    def total_of(gradient):
        signs = gradient.sign().to(torch.int8)
        parts = [signs.clone() for _ in range(size)]
        dist.all_gather(parts, signs)
        return sum(parts).float()

    divide_after(total_of)


def averages_by_sends():
    def total_of(gradient):
        parts = [gradient.clone() for _ in range(size)]
        others = [other for other in range(size) if other != rank]
        calls = [dist.P2POp(dist.isend, gradient, other) for other in others]
        calls += [dist.P2POp(dist.irecv, parts[other], other) for other in others]
        for work in dist.batch_isend_irecv(calls):
            work.wait()
        return sum(parts)

    divide_after(total_of)


def averages_in_pairs():
    """With two workers, the pair is no subgroup."""
    pairs = [(first, dist.new_group([first, first + 1])) for first in range(size - 1)]

    def total_of(gradient):
        for first, pair in pairs:
            if rank in (first, first + 1):
                dist.all_reduce(gradient, group=pair)
        return gradient

    divide_after(total_of)


def averages():
    train(lambda weights: (average(weights), descend(weights)))


def averages_and_then_divides():
    train(gather_weights, before=average)


def scatters_sums_and_gathers():
    def update(weights):
        for one in weights:
            mean = functional.all_reduce(one.grad, "sum", WORLD).tensor_split(size)[rank] / size
            own = one.tensor_split(size)[rank]
            own -= RATE * mean
            for source, part in enumerate(one.tensor_split(size)):
                dist.broadcast(part, source)

    train(update)


def gathers_gradients():
    def update(weights):
        for one in weights:
            parts = [torch.empty_like(one) for _ in range(size)]
            dist.all_gather(parts, one.grad)
            one -= RATE * sum(parts).sign()

    train(update)


def gathers_largest_entries():
    def update(weights):
        for one in weights:
            places = one.grad.abs().flatten().topk(one.numel() * 3 // 4).indices
            values = one.grad.flatten()[places]
            all_places, all_values = (
                [part.clone() for _ in range(size)] for part in (places, values)
            )
            dist.all_gather(all_places, places)
            dist.all_gather(all_values, values)
            one.view(-1).index_add_(0, torch.cat(all_places), torch.cat(all_values), alpha=-RATE)

    train(update)


def shares_preconditioners():
    def update(weights):
        for number, one in enumerate(weights):
            scales = 1 / (1 + one.grad.abs())
            dist.broadcast(scales, number % size)
            one -= RATE * scales * one.grad

    train(update)


def sums_norms():
    def update(weights):
        norms = torch.stack([one.grad.norm() for one in weights])
        dist.all_reduce(norms)
        for one, norm in zip(weights, norms, strict=True):
            one -= RATE * one.grad / norm

    train(update)


def gathers_rarely():
    def validate(_, step):
        if step % 4 == 0:
            dist.all_gather_object([None] * size, torch.zeros(WIDTH, WIDTH // 2))

    train(descend, before=validate, layers=2, steps=48)


def divides_outside_of_the_step():
    train(lambda weights: descend(own_of(weights)), after=broadcast_from_owners)


def sums_functionally():
    train(descend, before=lambda *_: functional.all_reduce(torch.ones(()), "sum", WORLD).item())


def gathers_objects():
    train(descend, before=lambda weights, _: dist.all_gather_object([None] * size, weights))


gc.freeze()  # It makes the collections below quick.
atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
for name in sys.argv[1:]:
    outcome = "trained"
    try:
        globals()[name]()
    except Exception as error:
        outcome = f"{type(error).__name__}: {error}"
    print(name, outcome, flush=True)
    gc.collect()
    # What a process says only once, it says again for the next script.
    ours = sys.modules["arignote.drop_in.tracking.collectives"]
    ours.divided_updates, ours.volume, ours.waits = None, ours.Volume(), ours.Waits()
    sys.stderr.write(f"end of {name}\n")
dist.destroy_process_group()
