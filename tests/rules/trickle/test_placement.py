"""Where trickle puts its state, given the free memory of the GPU, the host and the cgroup."""

from types import SimpleNamespace

import psutil
import pytest
import torch
from torch.optim import AdamW, RMSprop

from arignote.base import accelerator, limits
from arignote.rules.trickle import placement
from arignote.rules.trickle.passes.windows import Windows

GPU, CPU = torch.device("cuda", 0), torch.device("cpu")
GB = 10**9
PLENTY = 1000 * GB


def billion(dtype=torch.bfloat16, device=GPU):
    """Return what `placement` reads of a billion parameters."""
    size = dtype.itemsize
    return [SimpleNamespace(device=device, itemsize=size, nbytes=size * GB, numel=lambda: GB)]


def choose(weights, kinds=(AdamW,), hosts=2, workers=1, **options):
    optimizers = [object.__new__(kind) for kind in kinds]
    return placement.choose(weights, optimizers, hosts=hosts, workers_on_host=workers, **options)


@pytest.fixture
def free(monkeypatch, tmp_path):
    """The free bytes: on the GPU at the peak of a step and between steps, and on the host."""
    free = SimpleNamespace(peak=0, now=PLENTY, host=PLENTY)
    monkeypatch.setattr(accelerator, "spare_bytes", lambda _: (free.peak, free.now))
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=free.host))
    monkeypatch.setattr(limits, "_CGROUPS", tmp_path)
    monkeypatch.setattr(limits, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(placement, "checkpoint_copies", 1)
    monkeypatch.delenv("LOCAL_WORLD_SIZE", raising=False)
    return free


@pytest.mark.parametrize(
    ("dtype", "kinds", "hosts", "frees_buckets", "per_parameter"),
    [
        (torch.float32, [AdamW], 2, False, 4 + 1),
        (torch.float32, [AdamW], 2, True, 4 + 1 - 4),
        (torch.bfloat16, [AdamW], 4, True, 6 + 2 - 2),
        (torch.float32, [RMSprop], 2, False, 8 + 1),
        (torch.bfloat16, [AdamW, AdamW], 64, False, 8 + 4),
    ],
)
def test_the_state_stays_on_a_gpu_that_has_the_documented_room(
    free, dtype, kinds, hosts, frees_buckets, per_parameter
):
    free.peak = (per_parameter + 2) * GB
    free.now = free.peak + 8 * GB  # A quarter of these transient 8 GB must remain free.
    assert choose(billion(dtype), kinds, hosts, frees_buckets=frees_buckets) == ("gpu", "")
    free.peak -= 1
    assert choose(billion(dtype), kinds, hosts, frees_buckets=frees_buckets) == ("host", "")


def test_varying_shapes_need_twice_the_transient_memory(free):
    free.peak = (7 + 2 * 8) * GB
    free.now = free.peak + 8 * GB
    assert choose(billion(), shapes_vary=True) == ("gpu", "")
    free.peak -= 1
    assert choose(billion(), shapes_vary=True) == ("host", "")
    assert choose(billion()) == ("gpu", "")


def test_small_state_keeps_the_small_margin_with_varying_shapes(free):
    free.peak, free.now = 60 * GB + 1, 160 * GB
    assert choose(billion(), shapes_vary=True) == ("gpu", "")
    free.peak -= 2
    assert choose(billion(), shapes_vary=True) == ("host", "")


def test_auto_keeps_the_margin_even_if_the_host_has_no_room(free):
    free.peak, free.now, free.host = 7 * GB, 15 * GB, 3 * GB
    assert "MB of extra host memory" in choose(billion()).obstacle


def test_a_copy_of_the_weights_needs_the_margin_even_with_the_state_on_the_host(free):
    free.peak, free.now = 5 * GB, 13 * GB
    assert choose(billion(), [RMSprop]) == ("host", "")
    assert "19,000 MB of extra memory on GPU 0" in (
        choose(billion(), [RMSprop], shapes_vary=True).obstacle
    )


def test_the_messages_and_the_windows_still_need_the_gpu(free):
    assert choose(billion()).obstacle == (
        "trickle needs about 1,000 MB of extra memory on GPU 0 even with its state in host memory, "
        "but only 0 MB is free during training"
    )
    assert choose(billion(), frees_buckets=True) == ("host", "")
    free.peak = free.now = GB
    assert "on GPU 0" in choose(billion()).obstacle


def test_the_window_buffers_are_never_larger_than_the_state():
    state, sizes = torch.zeros(9), []

    def work(_, window):
        window.add_(1)
        sizes.append(window.untyped_storage().nbytes())

    Windows(CPU).update([state], [range(8), range(8, 9)], work)
    assert sum(sizes) == state.nbytes
    assert state.tolist() == [1] * 9


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize(
    ("weights", "peak", "per_parameter"),
    [
        (billion(), GB, 6 + 2 + 2),
        (billion(), PLENTY, 2),
        (billion(torch.float32, CPU), 0, 4 + 1 + 4),
    ],
    ids=["state on the host", "only pinned messages", "offloaded"],
)
def test_the_host_needs_room_for_all_workers_and_a_checkpoint(
    free, weights, peak, per_parameter, workers
):
    free.peak, free.host = peak, workers * per_parameter * GB
    assert not choose(weights, workers=workers).obstacle
    free.host -= 1
    found = choose(weights, workers=workers)
    assert f"{workers * per_parameter},000 MB of extra host memory" in found.obstacle
    assert found.state == "gpu"


@pytest.mark.parametrize(("saves_itself", "usual", "copies"), [(True, 1, 3), (False, 2, 2)])
def test_a_custom_loop_and_fsdp_reserve_more_for_a_checkpoint(
    free, monkeypatch, saves_itself, usual, copies
):
    monkeypatch.setattr(placement, "checkpoint_copies", usual)
    free.peak, free.host = GB, (6 + 2 + 2 * copies) * GB
    assert choose(billion(), saves_itself=saves_itself) == ("host", "")
    free.host -= 1
    assert choose(billion(), saves_itself=saves_itself).obstacle


def test_an_explicit_rule_checks_the_host_memory_for_offloaded_weights(free):
    free.host = 9 * GB
    assert not placement.lack_for_cpu_weights(billion(torch.float32, CPU), 2, 1)
    free.host -= 1
    assert "9,000 MB" in placement.lack_for_cpu_weights(billion(torch.float32, CPU), 2, 1)
    assert not placement.lack_for_cpu_weights(billion(torch.float32), 2, 1)


@pytest.mark.parametrize(
    ("own", "folder", "limit", "usage", "cache"),
    [
        ("0::/job/step", "job", "memory.max", "memory.current", "inactive_file"),
        (
            "4:memory:/docker/abc",
            "memory",
            "memory.limit_in_bytes",
            "memory.usage_in_bytes",
            "total_inactive_file",
        ),
    ],
    ids=["v2", "v1"],
)
def test_a_cgroup_limits_the_host_memory(free, tmp_path, own, folder, limit, usage, cache):
    free.peak = GB
    (tmp_path / "own").write_text(own)
    group = tmp_path / folder
    group.mkdir()
    (group / usage).write_text(str(20 * GB))
    (group / "memory.stat").write_text(f"{cache} {4 * GB}")
    (group / limit).write_text(str(26 * GB))
    assert choose(billion()) == ("host", "")
    assert placement.starts_on_host(billion(), 2, 1) is False, "the state is negligible"
    free.now = 20 * GB
    assert placement.starts_on_host(billion(), 2, 1)
    (group / limit).write_text(str(25 * GB))
    assert choose(billion()).obstacle == (
        "the GPU has no room for trickle's state, and trickle needs about 10,000 MB of extra host "
        "memory, but only 9,000 MB is free during training"
    )
    free.peak = free.now
    assert not placement.starts_on_host(billion(), 2, 1)


def test_a_restarted_rule_keeps_its_state_off_a_gpu_that_is_known_to_be_full(free):
    free.peak, free.now, free.host = 7 * GB - 1, 20 * GB, 6 * GB
    assert placement.starts_on_host(billion(), 2, 1)
    free.host -= 1
    assert not placement.starts_on_host(billion(), 2, 1), "the kernel would kill the worker"


def test_an_explicit_rule_counts_the_local_workers_outside_its_communicator(free, monkeypatch):
    free.peak, free.now, free.host = 20 * GB, 20 * GB, 19 * GB
    assert placement.starts_on_host(billion(), 2, 1)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    assert not placement.starts_on_host(billion(), 2, 1)


@pytest.mark.parametrize(("host", "needed"), [(4 * GB, 7 + 2), (4 * GB - 1, 7), (0, 7)])
def test_the_state_moves_to_the_gpu_only_if_it_fits_with_a_margin_unless_the_host_is_full(
    free, host, needed
):
    free.peak, free.now, free.host = needed * GB, (needed + 8) * GB, host
    assert not placement.why_stay_on_host(billion(), 2, 1)
    free.peak -= 1
    lack = placement.why_stay_on_host(billion(), 2, 1)
    assert f"{needed},000 MB of extra memory on GPU 0" in lack


@pytest.fixture
def allocator(monkeypatch):
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 900)
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda _: 700)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda _: 400)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (30, 2000))
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=500))
    properties = SimpleNamespace(is_integrated=0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    return properties


def test_torchs_cache_counts_as_free(allocator):
    assert accelerator.spare_bytes(GPU) == (230, 530)


def test_the_page_cache_counts_as_free_on_an_integrated_gpu(allocator):
    allocator.is_integrated = 1
    assert accelerator.spare_bytes(GPU) == (700, 1000)


def test_an_allocator_without_statistics(allocator, monkeypatch):
    def unsupported(_):
        raise RuntimeError("CUDAPluggableAllocator does not yet support getDeviceStats")

    monkeypatch.setattr(torch.cuda, "memory_reserved", unsupported)
    assert accelerator.spare_bytes(GPU) == (30, 30)
