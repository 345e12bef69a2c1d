"""Master weights are found, verified, and given what a rule changes."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.optim import ASGD, SGD, Adam, Optimizer
from torch.overrides import TorchFunctionMode

from arignote.session import masters as masters_module
from arignote.session.masters import MasterWeights


def build(dtype=torch.bfloat16):
    torch.manual_seed(0)
    layers = nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 8), nn.LayerNorm(8), nn.Conv2d(3, 2, 2)
    module = nn.Sequential(*layers).to(dtype)
    module[-1].to(memory_format=torch.channels_last)
    return module


def flat(tensors):
    return torch.cat([tensor.detach().reshape(-1) for tensor in tensors])


def wide(parameter):
    return parameter.detach().to(torch.float32, copy=True)


class Keeping(Optimizer):
    """SGD on masters, which it keeps where it is told."""

    def __init__(self, parameters, where):
        super().__init__(parameters, {"lr": 0.1})
        self.where = where
        own = self.param_groups[0]["params"]
        copies = [wide(p) for p in own]
        if where == "group":
            self.param_groups[0]["copies"] = copies
        elif where == "nested":
            self.nested = {"copies": [copies]}
        elif where == "inner":
            self.inner = SGD(copies)
        elif where == "flat":
            self.vector = flat(copies)
        elif where == "attribute":
            for parameter, master in zip(own, copies, strict=True):
                parameter.main = master

    def master(self, number):
        own = self.param_groups[0]["params"]
        parameter = own[number]
        return {
            "state": lambda: self.state[parameter].setdefault("master", wide(parameter)),
            "group": lambda: self.param_groups[0]["copies"][number],
            "nested": lambda: self.nested["copies"][0][number],
            "inner": lambda: self.inner.param_groups[0]["params"][number],
            "flat": lambda: self.vector.split([p.numel() for p in own])[number].view_as(parameter),
            "attribute": lambda: parameter.main,
        }[self.where]()

    @torch.no_grad()
    def step(self):
        group = self.param_groups[0]
        for number, parameter in enumerate(group["params"]):
            if parameter.grad is not None:
                master = self.master(number)
                master.data = master.data.float()  # `load_state_dict` has cast it.
                parameter.copy_(master.sub_(group["lr"] * parameter.grad))


class Loop:
    """Steps with random gradients, and with a rule that adds a number to all weights."""

    def __init__(self, module, optimizer):
        self.parameters = list(module.parameters())
        self.optimizer = optimizer
        self.masters = MasterWeights(self.parameters)

    def update(self):
        self.masters.before_update(self.optimizer)
        self.optimizer.step()
        self.masters.after_update(self.optimizer)

    def step(self, size=1.0, add=0.0):
        for tensor in self.optimizer.param_groups[0]["params"]:
            tensor.grad = size * torch.randn_like(tensor) if tensor.requires_grad else None
        self.update()
        for parameter in self.parameters:
            parameter.data.add_(add)
        self.masters.follow_weights()

    def train(self, steps, size=1.0):
        for _ in range(steps):
            self.step(size)

    def keeps_exchange(self):
        self.step(add=0.5)
        exchanged = flat(self.parameters)
        self.step(size=0.0)
        return torch.equal(flat(self.parameters), exchanged)


class Copying(Loop):
    """The optimizer steps copies, which the script writes to the weights."""

    def __init__(self, module, groups=None, own=()):
        parameters = list(module.parameters())
        self.groups = groups or [[p] for p in parameters]
        self.copies = [self.copy_of(group).requires_grad_() for group in self.groups]
        super().__init__(module, SGD([*self.copies, *own], 0.1))

    @staticmethod
    def copy_of(group):
        return wide(group[0]) if len(group) == 1 else flat(group).float().view(1, -1)

    def write(self):
        for group, master in zip(self.groups, self.copies, strict=True):
            parts = master.detach().reshape(-1).split([p.numel() for p in group])
            for parameter, part in zip(group, parts, strict=True):
                parameter.data.copy_(part.view(parameter.shape))

    def step(self, size=1.0, add=0.0):
        super().step(size, add)
        self.write()


def keeping(where="state", dtype=torch.bfloat16):
    module = build(dtype)
    return Loop(module, Keeping(module.parameters(), where))


def plain_step(optimizer):
    for tensor in optimizer.param_groups[0]["params"]:
        tensor.grad = torch.ones_like(tensor)
    optimizer.step()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
@pytest.mark.parametrize("where", ["state", "group", "nested", "inner", "flat", "attribute"])
def test_a_kept_master_gets_the_very_first_exchange(where, dtype):
    assert keeping(where, dtype).keeps_exchange()


@pytest.mark.parametrize("kind", ["each", "flat", "two flat", "mixed"])
def test_stepped_masters_get_the_exchange(kind):
    module = build()
    parameters = list(module.parameters())
    by_rank = [[p for p in parameters if p.ndim == 1], [p for p in parameters if p.ndim > 1]]
    groups = {"flat": [parameters], "two flat": by_rank, "mixed": [[p] for p in parameters[2:]]}
    loop = Copying(module, groups.get(kind), own=parameters[:2] if kind == "mixed" else ())
    loop.train(1)
    assert loop.keeps_exchange()


def test_the_rule_sees_the_step_of_masters_before_the_script_copies_them():
    loop = Copying(build())
    loop.train(3)
    old = flat(loop.parameters)
    loop.update()
    assert not torch.equal(flat(loop.parameters), old)
    assert torch.equal(flat(loop.parameters), flat(loop.copies).bfloat16())


def test_an_optimizer_of_copies_is_recognized_once_the_weights_have_moved_with_them():
    loop = Copying(build())
    answers = []
    for rate in (0.0, 0.0, 0.1):
        loop.optimizer.param_groups[0]["lr"] = rate
        plain_step(loop.optimizer)
        loop.write()
        answers.append(loop.masters.is_updated_through_copies(loop.optimizer))
    assert answers == [False, False, True]


def test_a_twin_is_not_adopted_although_both_have_loaded_the_same_weights():
    module = build(torch.float32)
    masters = MasterWeights(list(module.parameters()))
    module[0].weight.data.add_(1)
    twin = copy.deepcopy(module)
    optimizer = SGD(twin.parameters())
    for rate in (0.0, 0.0, 0.1, 0.1):
        optimizer.param_groups[0]["lr"] = rate
        plain_step(optimizer)
        assert not masters.is_updated_through_copies(optimizer)


@pytest.mark.parametrize("shares_optimizer", [False, True])
def test_a_twin_that_makes_the_same_steps_is_left_alone(shares_optimizer):
    module = build(torch.float32)
    twin = copy.deepcopy(module)
    loop = Loop(module, SGD(module.parameters(), 0.1))
    other = SGD(twin.parameters(), 0.1)
    if shares_optimizer:
        loop.optimizer.param_groups[0]["params"] += twin.parameters()
    for _ in range(4):
        for parameter in (*module.parameters(), *twin.parameters()):
            parameter.grad = torch.ones_like(parameter)
        loop.update()
        if not shares_optimizer:
            other.step()
            assert not loop.masters.is_updated_through_copies(other)
    old = flat(twin.parameters())
    assert torch.equal(old, flat(module.parameters()))
    module[0].weight.data.add_(1)
    loop.masters.follow_weights()
    assert torch.equal(flat(twin.parameters()), old)


def test_a_stranger_that_equals_a_parameter_is_not_copied_to_it():
    module = build()
    bias = module[1].bias
    stranger = torch.zeros(8)
    groups = [[p] for p in module.parameters() if p is not bias]
    loop = Copying(module, groups, own=[stranger])
    loop.train(3)
    stranger.requires_grad_()
    loop.train(3)
    assert stranger.any()
    assert not bias.any()


@pytest.mark.parametrize("make", [keeping, lambda: Copying(build())])
def test_masters_are_found_after_a_long_warmup(make):
    loop = make()
    loop.train(20, size=0.0)
    loop.train(1)
    assert loop.keeps_exchange()


@pytest.mark.parametrize("make", [lambda: keeping("nested"), lambda: Copying(build())])
def test_norms_that_have_not_moved_get_the_exchange_each_for_itself(make):
    loop = make()
    loop.train(9, size=1e-3)
    first, second = loop.parameters[2], loop.parameters[6]
    assert (flat([first, second]) == 1).all()
    second.data.fill_(2)
    loop.masters.follow_weights()
    loop.step(size=0.0)
    assert (first == 1).all()
    assert (second == 2).all()


def test_a_master_that_is_created_late_is_found_at_once():
    loop = keeping()
    loop.parameters[0].requires_grad_(False)
    loop.train(10)
    loop.parameters[0].requires_grad_(True)
    assert loop.keeps_exchange()


def test_masters_are_found_again_when_they_are_replaced():
    loop = keeping("group")
    loop.train(10)
    group = loop.optimizer.param_groups[0]
    group["copies"] = copy.deepcopy(group["copies"])
    assert loop.keeps_exchange()


@pytest.mark.parametrize("preserves_dtype", [False, True])
def test_masters_are_found_again_after_load_state_dict(preserves_dtype):
    loop = keeping()
    loop.train(10)
    with torch.optim.preserve_state_dtype_on_load(preserves_dtype):
        loop.optimizer.load_state_dict(copy.deepcopy(loop.optimizer.state_dict()))
    assert loop.keeps_exchange()


def test_a_tensor_that_stops_being_a_master_is_left_alone():
    loop = keeping()
    loop.train(10)
    old = flat(state["master"] for state in loop.optimizer.state.values())
    loop.optimizer.step = SGD(loop.parameters, 0.1).step
    loop.step(add=0.5)
    assert torch.equal(flat(state["master"] for state in loop.optimizer.state.values()), old)


def test_a_rule_may_change_the_weights_before_the_update():
    loop = Copying(build())
    loop.train(3)
    loop.optimizer.zero_grad()
    loop.masters.before_update(loop.optimizer)
    loop.parameters[0].data.fill_(3)
    loop.masters.follow_weights()
    loop.optimizer.step()
    loop.masters.after_update(loop.optimizer)
    assert (loop.parameters[0] == 3).all()


def test_masters_keep_their_lower_bits_where_these_fit(monkeypatch):
    monkeypatch.setattr(masters_module, "_PIECE_ELEMENTS", 2)
    module = nn.ParameterList([torch.ones(3, dtype=torch.bfloat16)])
    loop = Loop(module, Keeping(module.parameters(), "state"))
    loop.train(1)
    low = 2.0**-10
    master = loop.optimizer.master(0).fill_(1 + low)
    module[0].data.copy_(torch.tensor([1, 1.5, 2.0**-8]))
    loop.masters.follow_weights()
    assert master.tolist() == [1 + low, 1.5 + low, 2.0**-8]


@pytest.mark.parametrize(
    "make",
    [lambda p: SGD(p, 0.1, 0.9), lambda p: Adam(p, 0.1), lambda p: ASGD(p, 0.1, t0=3)],
    ids=["SGD", "Adam", "ASGD"],
)
def test_no_bit_of_an_ordinary_optimizer_changes(make):
    results = []
    for is_watched in (False, True):
        module = build(torch.float32)
        loop = Loop(module, make(module.parameters()))
        loop.masters = MasterWeights(loop.parameters if is_watched else [])
        loop.step(size=0.0, add=0.25)  # The momentum now equals the biases of the norms.
        for _ in range(8):
            loop.step(add=0.25)
        state = [tensor for own in loop.optimizer.state.values() for tensor in own.values()]
        results.append(flat([*loop.parameters, *state]))
    assert torch.equal(*results)


class Counting(TorchFunctionMode):
    calls = 0

    def __torch_function__(self, function, types, arguments=(), options=None):
        self.calls += 1
        return function(*arguments, **options or {})


def calls_in_update(loop):
    with Counting() as counting:
        loop.masters.before_update(loop.optimizer)
        loop.masters.after_update(loop.optimizer)
        loop.masters.follow_weights()
    return counting.calls


def test_an_ordinary_optimizer_costs_nothing_between_the_searches():
    module = build(torch.float32)
    loop = Loop(module, Adam(module.parameters()))
    loop.train(4)
    assert [step for step in range(5, 40) if calls_in_update(loop)] == [8, 16, 32]


def test_the_search_is_linear_even_if_all_tensors_are_equal():
    def calls(tensors):
        module = nn.ParameterList(torch.ones(4) for _ in range(tensors))
        return calls_in_update(Loop(module, Keeping(module.parameters(), "nested")))

    assert calls(80) < 4.2 * calls(20)
