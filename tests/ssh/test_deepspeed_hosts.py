"""What other hosts need for DeepSpeed: its environment variables, and compilers."""

import os

import pytest

from arignote.base.topology import TorchBuild
from arignote.config.settings import Launch
from arignote.launch.host_facts import HostFacts
from arignote.launch_common import deepspeed_compilers
from arignote.launch_common.variables import for_other_hosts, secrets_left
from arignote.ssh.host import environment
from arignote.ssh.job import Job
from arignote.tools.doctor.checks import missing_compilers

ARCHS = "TORCH_CUDA_ARCH_LIST"


def test_deepspeeds_variables_are_forwarded_unless_they_look_secret():
    settings = {"DS_SKIP_CUDA_CHECK": "1", "DEEPSPEED_TIMEOUT": "90"}
    local = settings | {"DS_API_KEY": "abc"}
    assert for_other_hosts(local, ()) == settings
    assert secrets_left(local, settings) == ["DS_API_KEY"]


@pytest.mark.parametrize(
    ("archs", "gpus", "is_forwarded"),
    [
        ("8.6", [(8, 6)], True),
        ("7.5 8.0", [(7, 5), (8, 9)], True),
        ("8.6+PTX", [(12, 0)], True),
        ("Turing;Ampere", [(7, 5), (8, 0)], True),
        ("9.0a", [(9, 0)], True),
        ("8.9", [(8, 6)], False),
        ("8.6", [(9, 0)], False),
        ("8.6", [(8, 6), (7, 5)], False),
        ("10.0a+PTX", [(10, 3)], False),
        ("8.6", [], False),
    ],
)
def test_the_arch_list_only_reaches_a_host_whose_gpus_it_covers(
    monkeypatch, archs, gpus, is_forwarded
):
    monkeypatch.setenv(ARCHS, archs)
    monkeypatch.setattr(environment, "compute_capabilities", lambda: gpus)
    offered = Job(Launch(), ["train.py"], {}).offered()
    variables, left_out = environment.with_offered({}, offered)
    assert (variables.get(ARCHS), ARCHS in left_out) == (
        (archs, False) if is_forwarded else (None, True)
    )


def test_the_arch_list_is_forwarded_unchecked_only_on_request(monkeypatch):
    monkeypatch.setenv(ARCHS, "8.6")
    assert ARCHS not in for_other_hosts(os.environ, ())
    assert ARCHS in for_other_hosts(os.environ, [ARCHS])
    assert ARCHS in Job(Launch(environment=[ARCHS]), ["x.py"], {}).required(1, is_remote=True)


def test_doctor_notes_the_compilers_that_deepspeed_is_missing(monkeypatch, tmp_path):
    def install(path):
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).touch(0o755)

    for name in ("CXX", "CUDA_HOME", "CUDA_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(deepspeed_compilers, "_DEFAULT_CUDA_HOME", str(tmp_path / "absent"))
    monkeypatch.setattr(deepspeed_compilers, "torch_build", lambda: TorchBuild("2.9", "12.8", ""))
    assert deepspeed_compilers.missing() == []

    install("deepspeed/__init__.py")
    monkeypatch.syspath_prepend(tmp_path)
    facts = HostFacts.model_construct(missing_for_deepspeed=deepspeed_compilers.missing())
    cxx, nvcc = missing_compilers({"b": facts})
    assert cxx.startswith("b has no C++ compiler") and nvcc.startswith("b has no nvcc")

    install("c++")
    install("nvcc")
    assert deepspeed_compilers.missing() == []
    monkeypatch.setenv("CUDA_HOME", str(tmp_path))
    assert deepspeed_compilers.missing() == ["nvcc"]
    install("bin/nvcc")
    assert deepspeed_compilers.missing() == []
