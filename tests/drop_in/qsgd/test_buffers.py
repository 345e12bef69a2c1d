"""Under qsgd, DDP's broadcast skips large buffers that are equal on all ranks."""

from pathlib import Path

import pytest
import torch
from pretended_hosts import run_on_hosts

from arignote.drop_in.ddp.buffer_broadcast import BufferBroadcast

PROGRAM = Path(__file__).parents[2] / "support/worker_checks/buffer_broadcast.py"


@pytest.mark.parametrize(
    ("hosts", "way"), [("ab", "direct"), pytest.param("aab", "tunnel", marks=pytest.mark.slow)]
)
def test_equal_buffers_are_skipped_and_slow_ones_are_named(cli, hosts, way):
    variables = {"ARIGNOTE_RULE": "qsgd:bits=32", "ARIGNOTE_CONNECT": way}
    first, *others = run_on_hosts(cli, hosts, PROGRAM, "c" * len(hosts), **variables)
    assert first.stdout.count("checking") == 6
    changing, small = (line for line in first.stderr.splitlines() if "of buffers" in line)
    assert "broadcasts 0.26 MB of buffers in each step" in changing
    assert "about 0.26 s on this network: bank. " in changing
    assert ": small0, small1, small2 and 2 more. " in small and "broadcast_buffers=False" in small
    assert not any("of buffers" in one.stderr for one in others)


@pytest.mark.parametrize(("blocks", "are_skipped"), [(2, False), (24, True)])
def test_the_index_tables_of_many_attention_blocks_are_skipped(monkeypatch, blocks, are_skipped):
    broadcast = BufferBroadcast(None, torch.device("cpu"))
    monkeypatch.setattr(broadcast, "_largest", int)
    monkeypatch.setattr(broadcast, "_send_seconds", lambda send, size: size / 1e6)
    monkeypatch.setattr(broadcast, "_check_seconds", lambda tensors: 0.001)
    monkeypatch.setattr(broadcast, "_are_equal", lambda tensors: [True] * len(tensors))
    tables = {f"index{n}": torch.zeros(49, 49, dtype=torch.int64) for n in range(blocks)}
    sent = []
    broadcast.run({"running_mean": torch.zeros(2048), **tables}, sent.extend)
    assert [one.shape for one in sent] == [(2048,)] + [(49, 49)] * (0 if are_skipped else blocks)


@pytest.mark.parametrize(
    ("seconds_for", "is_slow"),
    [
        pytest.param(lambda size: 0.05 + size / 125e6, False, id="1 Gbit/s with latency"),
        pytest.param(lambda size: 0.05 * (1 + (size > 1)) + size / 1e9, False, id="handshake"),
        pytest.param(lambda size: 0.05, False, id="only latency"),
        pytest.param(lambda size: 0.06 if size == 1 else 0.05, False, id="noise"),
        pytest.param(lambda size: 0.05 + size / 4e6, True, id="32 Mbit/s with latency"),
    ],
)
def test_latency_does_not_count_as_a_lack_of_bandwidth(monkeypatch, capsys, seconds_for, is_slow):
    broadcast = BufferBroadcast(None, torch.device("cpu"))
    monkeypatch.setattr(broadcast, "_largest", int)
    monkeypatch.setattr(broadcast, "_send_seconds", lambda send, size: seconds_for(size))
    monkeypatch.setattr(broadcast, "_check_seconds", lambda tensors: 10.0)
    for _ in range(10):
        broadcast.run({"bank": torch.zeros(1_000_000)}, lambda tensors: None)
        broadcast.on_pass("DDP(Net)", 0.5, None)
    assert 0 < broadcast._bytes_per_second < float("inf")
    warning = capsys.readouterr().err
    assert "about 1.00 s" in warning if is_slow else not warning
