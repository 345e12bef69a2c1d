"""A session's rule may run among a part of the workers."""

from __future__ import annotations

from pathlib import Path

from torch_launch import run_workers


def test_two_groups_of_peers_do_not_mix(cli):
    run_workers(cli, 4, Path(__file__).parents[1] / "support/worker_checks/groups_of_peers.py")
