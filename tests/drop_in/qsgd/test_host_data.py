"""Whether `auto` finds that the hosts' data differ, given their gradients."""

import json

import pytest
import torch

from arignote.drop_in.auto.host_data import DataCheck


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


def compare(checks, hosts):
    taken = json.loads(json.dumps([check.take() for check in checks]))
    for check in checks:
        check.compare(taken, hosts)


def verdict(hosts, step_of, shards=None):
    """Return the verdict and the steps that it took. A step is a list of passes of all workers."""
    checks = [DataCheck(shard) for shard in shards or [0] * len(hosts)]
    for step in range(1, 100):
        for gradients in step_of(step):
            for check, gradient in zip(checks, gradients, strict=True):
                for bucket in gradient.split(1_500_000 if len(gradient) > 10**6 else 700):
                    check.add(bucket)
                check.end_pass()
        for check in checks:
            check.after_step()
        compare(checks, hosts)
        for check in checks if step >= 3 else ():
            check.conclude()
        (differs,) = {check.differs for check in checks}
        if differs is not None:
            return differs, step
    return None


def gradients(hosts, is_sorted, batch=32):
    """Return the gradients of a softmax layer over 12 classes, for one batch on each host."""
    classes = torch.arange(12).chunk(hosts) if is_sorted else [torch.arange(12)] * hosts
    labels = [own[torch.randint(len(own), (batch,))] for own in classes]
    return [((1 / 12 - torch.eye(12)[own]).T @ torch.rand(batch, 300)).flatten() for own in labels]


@pytest.mark.parametrize("hosts", ["ab", "abcd"])
def test_sorted_classes_differ_and_mixed_classes_do_not(hosts):
    differs, steps = verdict(hosts, lambda _: [gradients(len(hosts), is_sorted=True)])
    assert differs and steps <= 10
    assert not verdict(hosts, lambda _: [gradients(len(hosts), is_sorted=False)])[0]


def test_a_batch_size_of_1_takes_more_steps():
    assert verdict("abcd", lambda _: [gradients(4, is_sorted=True, batch=1)])[0]
    assert verdict("ab", lambda _: [gradients(2, is_sorted=True, batch=1)]) == (True, 32)


def test_a_few_opposed_steps_only_delay_the_verdict():
    one = torch.randn(50)
    assert verdict("ab", lambda _: [[one, one]]) == (False, 3)
    assert verdict("ab", lambda step: [[one, one if step > 3 else -one]]) == (False, 6)


def test_the_workers_of_a_host_are_summed_and_shards_are_kept_apart():
    one, common = torch.randn(3000), 0.3 * torch.randn(3000)
    workers = [common + one, common - one, common - one, common + one]
    assert not verdict("aabb", lambda _: [workers])[0]
    assert verdict("aabb", lambda _: [workers], shards=[0, 1, 0, 1])[0]


def test_passes_that_contain_an_earlier_mean_are_ignored():
    one, mean = torch.randn(2, 3000)
    assert verdict("ab", lambda _: [[one, -one], *[[mean, mean]] * 3])[0]


def test_a_few_large_elements_are_not_missed():
    common, peak = torch.randn(2_500_000) / 1e4, torch.zeros(2_500_000)
    peak[1_234_567] = 1
    assert verdict("ab", lambda _: [[common + peak, common - peak]])[0]


def test_steps_that_overflow_are_ignored_and_large_fp16_values_are_not():
    large = torch.full((3000,), 60_000, dtype=torch.float16)
    assert verdict("ab", lambda step: [[large * (2 if step < 3 else 1), -large]])[0]


def test_a_worker_that_skips_a_step_gets_the_same_verdict():
    checks, one = [DataCheck(0), DataCheck(0)], torch.randn(50)
    for step in range(9):
        for rank, check in enumerate(checks):
            check.add(-one if rank else one)
            check.end_pass()
            if (rank, step) != (1, 2):
                check.after_step()
    compare(checks, "ab")
    for check in checks:
        check.conclude()
    assert [check.differs for check in checks] == [True, True]
