"""The threads and GPUs that a worker gets from the `deepspeed` command."""

import json
import os
from unittest.mock import patch

import pytest

from arignote.base import topology
from arignote.base.env_vars import HOSTS_VARIABLE
from arignote.config.settings import Launch
from arignote.launch_common import deepspeed_command
from arignote.ssh.job import Job

HOSTS = "localhost", "ssh://me@b:2222"


@pytest.fixture(autouse=True)
def clean_environment():
    with patch.dict(os.environ):
        for name in ("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS"):
            os.environ.pop(name, None)
        yield


@pytest.fixture
def select(monkeypatch, capsys):
    """Return the GPUs that each of two hosts selects, and all warnings."""
    monkeypatch.setattr("platform.node", lambda: "desk.example.org")
    os.environ[HOSTS_VARIABLE] = json.dumps([[host, 1] for host in HOSTS])

    def select(gpus, include="", exclude="", local_rank="0"):
        selected = []
        for index, count in enumerate(gpus):
            monkeypatch.setattr(topology, "nvidia_gpus", lambda count=count: [{}] * count)
            place = {"GROUP_RANK": str(index), "LOCAL_RANK": local_rank}
            deepspeed_command.prepare(include, exclude, place, is_remote=index > 0)
            selected.append(os.environ.pop("CUDA_VISIBLE_DEVICES", None))
        return selected, capsys.readouterr().err.splitlines()

    return select


@pytest.mark.parametrize(
    ("options", "selected"),
    [
        ({}, [None, None]),
        ({"include": "localhost:2,3"}, ["2,3", "2,3"]),
        ({"include": "localhost:1@b:0,2"}, ["1", "0,2"]),
        ({"include": "desk:3@b"}, ["3", None]),
        ({"exclude": "localhost:0"}, ["1,2,3", None]),
        ({"exclude": "b:1@b:2"}, [None, "0,3"]),
    ],
)
def test_each_host_applies_its_own_entry(select, options, selected):
    assert select((4, 4), **options) == (selected, [])


@pytest.mark.parametrize(
    ("options", "selected", "warning"),
    [
        ({"include": "localhost:1"}, ["1", None], "selects GPU 1, but the host has 1 GPU"),
        ({"include": "localhost:0@b:1"}, ["0", None], "selects GPU 1, but the host has 1 GPU"),
        ({"exclude": "b:0"}, [None, None], "would leave the host without a GPU"),
        ({"exclude": "b"}, [None, None], "b:2222, because it cannot remove a host"),
        ({"include": "b:0"}, [None, "0"], "on localhost, because it cannot remove a host"),
        ({"include": "w0:1@w1:1"}, [None, None], "ignoring w0, w1 in deepspeed --include"),
        ({"include": "localhost:0-1"}, [None, None], "ignoring 'localhost:0-1' in"),
        ({"include": "localhost:0", "exclude": "b:0"}, ["0", "0"], "ignoring deepspeed --exclude"),
    ],
)
def test_an_entry_that_cannot_be_applied_gets_one_warning(select, options, selected, warning):
    found, (line,) = select((2, 1), **options)
    assert found == selected
    assert warning in line
    assert select((2, 1), **options, local_rank="1") == (selected, [])


def threads_after_deepspeed(*words, **settings):
    os.environ.update(Job(Launch(**settings), words, {}).required(2, is_remote=False))
    assert "OMP_NUM_THREADS" in os.environ
    deepspeed_command.prepare("", "", {}, is_remote=False)
    return os.environ.get("OMP_NUM_THREADS")


def test_the_default_limit_of_one_thread_is_removed():
    assert threads_after_deepspeed("deepspeed", "train.py") is None


def test_a_thread_count_from_the_environment_is_kept():
    os.environ["OMP_NUM_THREADS"] = "1"
    assert threads_after_deepspeed("deepspeed", "train.py") == "1"


def test_a_thread_count_from_the_settings_is_kept():
    assert threads_after_deepspeed("deepspeed", "train.py", threads=1) == "1"


@pytest.mark.parametrize(
    ("line", "threads"), [("export OMP_NUM_THREADS=1", "1"), ("# export OMP_NUM_THREADS=1", None)]
)
def test_a_thread_count_from_a_shell_script_is_kept(tmp_path, line, threads):
    (script := tmp_path / "train.sh").write_text(f"set -e\n{line}\ndeepspeed train.py\n")
    assert threads_after_deepspeed("bash", str(script)) == threads
