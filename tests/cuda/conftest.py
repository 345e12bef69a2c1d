"""Tests on the stand-in for CUDA. Only `make test-cuda` switches it on, and collects them."""

import sys

import pytest

collect_ignore_glob = [] if "cuda_stand_in" in sys.modules else ["*"]


def pytest_itemcollected(item):
    """Let the processes import all of torch themselves, as those of users do."""
    if item.path.parent.name == "hosts":
        item.add_marker(pytest.mark.cold)
