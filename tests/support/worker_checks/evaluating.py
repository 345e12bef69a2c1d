"""DDP and FSDP loops that evaluate under trickle: `evaluating.py ddp|fsdp CASE...`."""

import copy
import os
import random
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from arignote.drop_in.evaluation import quantized_sum, vote
from arignote.drop_in.tracking.optimizers import open_steps
from arignote.rules.trickle.passes import windows

IS_SHARDED = sys.argv[1] == "fsdp"
DEVICE = os.environ.get("TESTS_DEVICE", "cpu")
dist.init_process_group("gloo" if DEVICE == "cpu" else "nccl")
RANK, SIZE = dist.get_rank(), dist.get_world_size()
if DEVICE != "cpu":
    torch.cuda.set_device(RANK % torch.cuda.device_count())
windows.ELEMENTS = 3000
# A busy machine must not end a vote, and a vote that nobody declines must fail the test.
vote.LONG_SECONDS = 3600


def gathered(value):
    values = [None] * SIZE
    dist.all_gather_object(values, value)
    return values


def are_equal(tensor):
    return all(torch.equal(tensor.cpu(), other) for other in gathered(tensor.cpu()))


def flat(module):
    wholes = (one.full_tensor() if IS_SHARDED else one for one in module.parameters())
    return torch.cat([one.detach().flatten() for one in wholes]).double().cpu()


class Loop:
    """Trains a small network, with other batches on each worker."""

    def __init__(self, module=None, dtype=torch.float32, optimizer=torch.optim.AdamW):
        torch.manual_seed(0)
        layers = nn.Linear(9, 71), nn.Tanh(), nn.Linear(71, 97), nn.Tanh(), nn.Linear(97, 1)
        self.dtype = dtype
        self.module = self.model = (module or nn.Sequential(*layers)).to(DEVICE, dtype)
        if IS_SHARDED:
            from torch.distributed.fsdp import fully_shard

            fully_shard(self.module)
        else:
            self.model = DistributedDataParallel(self.module)
        self.optimizer = optimizer(self.model.parameters(), 0.01)
        self.count = 0

    @property
    def steps(self):
        return open_steps()[-1]

    @property
    def averagings(self):
        return self.steps.evaluations._averagings

    @property
    def sender(self):
        return self.steps.session.driver.transport.sender

    def inputs(self, seed):
        inputs = torch.randn(16, 9, generator=torch.Generator().manual_seed(seed))
        return inputs.to(DEVICE, self.dtype)

    def loss(self, model=None, seed=None):
        inputs = self.inputs(100 * self.count + RANK if seed is None else seed)
        return ((model or self.model)(inputs) - inputs[:, :1]).float().square().mean()

    def train(self, count=8, skips=lambda: False, after_step=lambda: None):
        self.model.train()
        for _ in range(count):
            self.optimizer.zero_grad()
            self.loss().backward()
            if not skips():
                self.optimizer.step()
            self.count += 1
            after_step()
        return self

    def evaluate(self, model=None):
        (model or self.model).eval()
        with torch.no_grad():
            loss = self.loss(model, seed=-1)
        if IS_SHARDED:
            self.model.reshard()
        return loss


def triggers():
    loop = Loop()

    def without_eval():
        with torch.inference_mode():
            loop.loss()
        if IS_SHARDED:
            loop.model.reshard()

    outer = nn.ModuleList([loop.module])
    for trigger in loop.evaluate, without_eval, lambda: loop.module.train(False), outer.eval:
        before = flat(loop.train().module)
        assert not are_equal(before)
        trigger()
        after = flat(loop.module)
        assert are_equal(after) and are_equal(loop.evaluate())
        assert torch.equal(after, flat(loop.module)), "there was no step since the averaging"
    assert loop.averagings == 4
    assert loop.evaluate() < 0.2


def other_modules_and_habits():
    loop = Loop()
    loop.train().module[0].eval()
    nn.Linear(2, 2).eval()
    loss = loop.loss()
    loop.model.eval()
    loss.backward()
    loop.optimizer.step()
    assert loop.averagings == 0

    def predict():
        with torch.no_grad():
            loop.loss()
        if IS_SHARDED:
            loop.model.reshard()

    early = loop.train(8, after_step=predict).averagings
    assert loop.train(20, after_step=predict).averagings == early < 5
    assert are_equal(loop.evaluate()) and loop.averagings == early + 1


def drops_a_forward_pass():
    loop = Loop().train()
    loop.loss().item()
    assert are_equal(loop.evaluate()) and loop.averagings == 1
    # An in-place operation replaces the autograd node of a view.
    outputs = loop.train().model(loop.inputs(0)[None])
    loss = (outputs if IS_SHARDED else outputs.tanh_()).sum()
    del outputs
    loop.model.eval()
    assert loop.averagings == 1
    del loss
    assert are_equal(loop.evaluate()) and loop.averagings == 2
    loop.train()


def one_worker_cannot_average():
    """The others wait until the first worker can average too, or until it calls a collective."""
    loop = Loop()
    for obstacle in "loaded", "pending", "lasting":
        backup = copy.deepcopy(loop.train().module.state_dict())
        loss = loop.loss()
        if RANK or obstacle != "pending":
            del loss
        if RANK == 0:
            if obstacle != "pending":
                loop.module.load_state_dict({name: -one for name, one in backup.items()})
            loop.evaluate()
            loss = None
            if obstacle == "loaded":
                loop.module.load_state_dict(backup)
        assert are_equal(loop.evaluate()) == (obstacle != "lasting")
    loop.module.load_state_dict(backup)
    assert loop.averagings == 2


def leaves_an_average_after_small_edits():
    """The script shrinks its weights after each step, and its EMA is within one step of them."""
    loop = Loop(optimizer=torch.optim.SGD)

    def shrink():
        for weight in loop.module.parameters():
            weight.data.mul_(1 - 1e-5)

    assert are_equal(loop.train(8, after_step=shrink).evaluate())
    earlier = copy.deepcopy(loop.train(7, after_step=shrink).module)
    loop.train(1, after_step=shrink)
    for weight, old in zip(loop.module.parameters(), earlier.parameters(), strict=True):
        weight.data.lerp_(old.data, 0.2)
    average = flat(loop.module)
    loop.model.eval()
    assert torch.equal(flat(loop.module), average)


def accumulates():
    """An epoch may end between two steps, and a worker may leave a collective before the others."""
    loop = Loop().train()
    with loop.model.no_sync():
        time.sleep(0.2 * RANK)
        loop.loss().backward()
    time.sleep(0.2 * RANK)
    dist.broadcast(torch.zeros(1, device=DEVICE), 0)
    assert are_equal(loop.evaluate())
    loop.train()


class Linear(nn.Module):
    """A model whose gradient is its input, so that the sum of all updates is known."""

    def __init__(self):
        super().__init__()
        self.parts = nn.ParameterList(torch.zeros(size) for size in (20_001, 3, 29_996))

    def forward(self, gradient):
        return torch.cat(list(self.parts)) @ gradient


def gradient_of(step, rank):
    return torch.randn(50_000, generator=torch.Generator().manual_seed(100 * step + rank))


@patch.object(quantized_sum, "BITS", 32)
def loses_no_update(shares=False, restores=False):
    """Workers skip steps at random. Without quantization, the mean has every update they made."""
    loop = Loop(Linear(), optimizer=torch.optim.SGD)
    loop.loss = lambda: loop.model(gradient_of(loop.count, RANK).to(DEVICE))
    sizes = [1 + rank * shares for rank in range(SIZE)]
    if shares:
        loop.steps.session.driver.weigh_by(sizes)
    total = torch.zeros(50_000, dtype=torch.float64)

    def skips():
        skipped = random.Random(1000 * loop.count + loop.sender).random() < 0.3
        if not skipped:
            total.sub_(gradient_of(loop.count, RANK), alpha=0.01 * sizes[RANK] / sum(sizes))
        return skipped

    for count in 2, 7, 5, 6, 9, 8, 5, 11:
        backup = copy.deepcopy(loop.train(count, skips).module.state_dict())
        loop.model.eval()
        torch.testing.assert_close(flat(loop.module), sum(gathered(total)), atol=1e-5, rtol=0)
        assert are_equal(flat(loop.module))
        if restores:
            average = flat(loop.module)
            loop.module.load_state_dict(backup)
            if count % 2:
                loop.model.eval()
                assert torch.equal(flat(loop.module), average)


def loses_no_update_with_a_backup():
    loses_no_update(restores=True)


def keeps_an_edit_of_a_restored_backup():
    loop = Loop().train()
    backup = copy.deepcopy(loop.module.state_dict())
    loop.model.eval()
    backup["2.weight"][0, 1] = 3.0  # No sample includes this element.
    loop.module.load_state_dict(backup)
    assert loop.train(1).module[2].weight[0, 1] > 2.5


def loses_no_update_with_shares():
    loses_no_update(shares=True)


@patch.object(quantized_sum, "BITS", 32)
def keeps_extra_bits():
    loop = Loop(dtype=torch.bfloat16).train()
    (vector,) = loop.steps.session.driver._across_hosts._weights._idle_vectors()

    def exact():
        vector.wait()
        return flat(loop.module) + vector.lower_bits.cpu()

    mean = sum(gathered(exact())) / SIZE
    rounded_mean = sum(gathered(flat(loop.module))) / SIZE
    loop.model.eval()
    assert (exact() - mean).norm() < 0.02 * (rounded_mean - mean).norm()
    assert are_equal(flat(loop.module))


class WithMasters(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            master = self.state[weight].setdefault("master", weight.float())
            weight.copy_(master.sub_(weight.grad, alpha=0.05))


def updates_master_weights():
    loop = Loop(dtype=torch.bfloat16, optimizer=WithMasters).train()
    assert are_equal(loop.evaluate())
    for weight in loop.module.parameters():
        assert torch.equal(loop.optimizer.state[weight]["master"].bfloat16(), weight)


def leaves_loaded_weights():
    loop = Loop()
    average = copy.deepcopy(loop.train(2).module)
    for order in ["backup load eval", "eval backup load", "backup eval load"] * 3:
        loop.train()
        for action in order.split():
            if action == "backup":
                backup = copy.deepcopy(loop.module.state_dict())
            elif action == "load":
                loop.module.load_state_dict(average.state_dict())
            else:
                loop.model.eval()
        assert loop.evaluate() == loop.evaluate(average)
        loop.module.load_state_dict(backup)
        assert are_equal(loop.evaluate()), "the trained weights are evaluated after the EMA"
        assert not loop.train(1).steps.session.driver.replaced


def evaluates_soon_after_a_load():
    loop = Loop().train()
    torch.manual_seed(1)
    with torch.no_grad():
        for weight in loop.module.parameters():
            own = weight.to_local() if IS_SHARDED else weight
            own.copy_(torch.randn(own.shape))
    loaded = flat(loop.module)
    assert are_equal(loop.train(1).evaluate())
    assert (flat(loop.module) - loaded).abs().max() < 0.1


def broadcasts_buffers():
    loop = Loop(nn.Sequential(nn.Linear(9, 30), nn.BatchNorm1d(30), nn.Linear(30, 1))).train()
    first = gathered(loop.module[1].running_mean.cpu())[0]
    assert are_equal(loop.evaluate(loop.module))
    assert torch.equal(loop.module[1].running_mean.cpu(), first)
    loop.train()


def frozen_weights_diverge():
    layers = nn.Linear(9, 30).requires_grad_(False), nn.Linear(30, 1)
    loop = Loop(nn.Sequential(*layers)).train(3)
    layers[0].bias.detach().to_local().add_(RANK)
    loop.train(20)


def only_the_first_host_evaluates():
    loop = Loop()
    for waits in False, True, False, True:
        if loop.train().sender == 0:
            loop.evaluate()
        if waits:
            dist.barrier()
    assert loop.averagings == 0
    assert are_equal(loop.evaluate()), "after the barrier, all workers evaluate"


def the_last_worker_ends():
    """This must be the last case."""
    loop = Loop().train()
    if RANK == 0:
        loop.evaluate()
        assert loop.averagings == 0
    sys.exit()


def the_others_destroy_their_group():
    """This must be the last case."""
    loop = Loop().train()
    if RANK == 0:
        loop.evaluate()
        assert loop.averagings == 0
        Path("evaluated").touch()
        print("FINISHED")
    dist.destroy_process_group()
    wait_for_file("evaluated")
    sys.exit()


def wait_for_file(name):
    while not Path(name).exists():
        time.sleep(0.01)


@contextmanager
def short_timeouts(loop, seconds):
    votes = loop.steps.evaluations._votes
    votes._timeout_seconds = seconds
    yield votes
    votes._timeout_seconds = vote.LONG_SECONDS


def others_wait_for_a_file():
    loop = Loop().train()
    with short_timeouts(loop, 0.1) as votes:
        if RANK == 0:
            loop.evaluate()
            assert votes._timeout_seconds == vote.SHORT_SECONDS
            Path("evaluated").touch()
        wait_for_file("evaluated")
        assert not are_equal(loop.evaluate()), "the late workers must get the same answer"
        assert loop.train(20).averagings == 0
        dist.barrier()
        assert RANK or votes._timeout_seconds == vote.LONG_SECONDS
    assert are_equal(loop.evaluate())


def a_slower_worker_is_awaited():
    """The first worker is a whole step ahead, for much longer than the timeout."""
    loop = Loop().train(12)
    with short_timeouts(loop, 3):
        time.sleep(5 * bool(RANK))
        assert are_equal(loop.train(1).evaluate())


def uneven_validation_sets():
    loop = Loop()
    for epoch in range(6):
        loop.train(6, lambda: random.Random(100 * loop.count + loop.sender).random() < 0.3)
        loop.model.eval()
        for _ in range((epoch + loop.sender) % 3):
            loop.evaluate()
        assert are_equal(flat(loop.module))


def outage(seconds):
    if RANK == 0:
        subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
        subprocess.Popen(f"sleep {seconds}; ip link set eth0 up", shell=True)


def outages():
    """The first host loses its network while it waits for the others, and during the transfer."""
    loop = Loop().train(12)
    dist.barrier()
    with short_timeouts(loop, 6):
        time.sleep(bool(RANK))
        outage(8)
        assert are_equal(loop.evaluate())
    original, seconds = quantized_sum.QuantizedSum.sum_, [3]

    def sum_(*arguments):
        if seconds:
            outage(seconds.pop())
        return original(*arguments)

    with patch.object(quantized_sum.QuantizedSum, "sum_", sum_):
        assert are_equal(loop.train().evaluate()) and not seconds


for name in sys.argv[2:]:
    globals()[name]()
if RANK == 0:
    print("FINISHED")
dist.destroy_process_group()
