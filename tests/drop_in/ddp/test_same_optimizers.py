"""Workers stop if their optimizers differ, and qsgd resynchronizes weights that diverge."""

import re
from pathlib import Path

import pytest
import torch
from pretended_hosts import run_on_hosts
from torch import nn
from torch.optim import SGD, AdamW

from arignote.drop_in.checks.optimizer_settings import difference, groups_of

SCRIPT = Path(__file__).parent / "user_scripts/optimizers_differ.py"
GO_ON = ["other_hardware", "rate_is_set_after_backward", "optimizer_of_other_parameters"]
STOP = ["other_rate", "one_host_resumes", "other_rate_with_closure", "warmup_to_other_rate"]
STOP += ["second_model_differs"]


def said_by_case(cli, hosts, rule, names, **variables):
    said = run_on_hosts(cli, hosts, SCRIPT, *names, ARIGNOTE_RULE=rule, **variables)[0].stderr
    return dict(zip(names, re.split(r"case \w+\n", said)[1:], strict=True))


@pytest.mark.parametrize("rule", ["qsgd:bits=8", pytest.param("auto", marks=pytest.mark.slow)])
def test_ddp_with_equal_weights(cli, rule):
    names = [*GO_ON, *STOP, "sharded_optimizer", "only_rank_0_steps", "scaler_skips_first_step"]
    names += ["worker_without_batches", "weights_differ_within_a_pass"]
    if rule != "auto":  # It might switch to trickle in these longer loops.
        names += ["updates_are_rounded_differently", "weights_diverge", "local_steps"]
        names += ["rates_differ_later"]
    for name, said in said_by_case(cli, "ab", rule, names).items():
        assert said.count("have diverged between") == (name == "weights_diverge"), name
        assert said.count("without synchronizing") == (name == "local_steps"), name


def test_ddp_without_a_rule(cli):
    script = SCRIPT.with_name("optimizers_without_rule.py")
    run_on_hosts(cli, "ab", script, ARIGNOTE_STARTED="1")


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["bsp", "trickle"])
def test_ddp_with_a_session(cli, rule):
    said_by_case(cli, "ab", rule, [*GO_ON, *STOP, "scaler_skips_first_step"])


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["qsgd", "bsp", "trickle"])
def test_fsdp(cli, rule):
    said_by_case(cli, "ab", rule, [*GO_ON, *STOP[:3]], SHARDED="1")


@pytest.mark.slow
def test_each_subgroup_has_its_own_settings_and_weights(cli):
    said = said_by_case(cli, "aabb", "qsgd", ["subgroups"])["subgroups"]
    assert (
        "In the process group of worker 0, the average host sent" in said and "speedup" not in said
    )


class Custom(torch.optim.Optimizer):
    def __init__(self, parameters, **defaults):
        super().__init__(parameters, defaults)


def compared(build, *, is_first=True, is_loose=False):
    """Return the difference between the optimizers that `build(parameters, rank)` returns."""
    by_rank = {}
    for rank in range(2):
        parameters = [nn.Parameter(torch.ones(2)) for _ in range(3)]
        names = {id(parameter): str(index) for index, parameter in enumerate(parameters)}
        by_rank[rank] = groups_of(build(parameters, rank), names, is_first=is_first)
    found = difference(by_rank, is_loose=is_loose)
    return found and (found.subject, *found.values)


def with_state(optimizer, parameters, **state):
    optimizer.state.update(dict.fromkeys(parameters, state))
    return optimizer


@pytest.mark.parametrize(
    "build",
    [
        lambda p, rank: SGD(p, 0.3 if rank else 3 * 0.1),
        lambda p, rank: SGD(p, 1e-20 * rank),
        lambda p, rank: SGD(p, 0.1, weight_decay=0.0 if rank else 0),
        lambda p, rank: SGD([p[rank]], 0.1 + rank),
        lambda p, rank: Custom(p, lr=0.1, rank=rank, seed=rank, best=float("nan")),
        lambda p, rank: Custom(p, lr=1e-3) if rank else AdamW(p),
        lambda p, rank: SGD([{"params": [p[at]], "lr": at} for at in (rank, 1 - rank)]),
        lambda p, rank: with_state(Custom(p), p[2:] if rank else p[:2], step=5),
        lambda p, rank: with_state(Custom(p), p[:rank], step=5),
        lambda p, rank: with_state(Custom(p, d=1.0 + rank), p, step=5),
    ],
    ids="rounding zero int shards per-rank class order sharded-state no-shard statistic".split(),  # noqa: SIM905
)
def test_harmless_differences_pass(build):
    assert compared(build) is None


def test_a_resume_shows_even_without_a_step_count():
    found = compared(lambda p, rank: with_state(SGD(p), p * rank, momentum_buffer=0))
    assert found == ("the state of SGD", "empty", "initialized")


def test_a_custom_setting_counts_only_before_training():
    def build(parameters, rank):
        return Custom(parameters, d_coef=1.0 + rank)

    assert compared(build) == ("d_coef in parameter group 0 of Custom", "1", "2")
    assert compared(build, is_first=False) is None


def test_a_few_skipped_steps_pass_only_with_local_steps():
    def build(parameters, rank):
        return with_state(AdamW(parameters), parameters, step=torch.tensor(1_000_000.0 + rank))

    assert compared(build) == ("the step count of AdamW", "1000000", "1000001")
    assert compared(build, is_loose=True) is None
