"""All passes make the same step, and give the common weights the same bits."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from drawn_steps import drawn_steps

from arignote.rules.trickle.passes import fastest, tables, with_torch
from arignote.rules.trickle.passes.base import Vector
from arignote.rules.trickle.passes.check import difference
from arignote.rules.trickle.passes.with_numba import NumbaPass
from arignote.rules.trickle.passes.with_torch import TorchPass

TESTS = Path(__file__).parents[2]
needs_triton = pytest.mark.skipif(not find_spec("triton"), reason="needs Triton")
GPUS = {
    "sm_75": "cuda 75 32",
    "sm_80": "cuda 80 32",
    "sm_89": "cuda 89 32",
    "gfx942": "hip 'gfx942' 64",
}


@pytest.mark.parametrize("chunk", [200, 1 << 20])
def test_numba_agrees_with_torch(chunk, monkeypatch):
    monkeypatch.setattr(with_torch, "_CPU_CHUNK_ELEMENTS", chunk)
    for example in drawn_steps(18, [torch.float32]):
        assert not difference(example.run(NumbaPass), example.run(TorchPass)), example


class CorrectedOnHost(TorchPass):
    def advance(self, step, messages):
        super().advance(step._replace(origins=step.origins.corrected()), messages)


def test_adams_bias_correction_has_the_same_bits_on_the_device(monkeypatch):
    monkeypatch.setattr(with_torch, "_CPU_CHUNK_ELEMENTS", 200)
    for example in drawn_steps(12, [torch.float32, torch.bfloat16]):
        found, wanted = example.run(TorchPass), example.run(CorrectedOnHost)
        torch.testing.assert_close(found, wanted, rtol=0, atol=0, equal_nan=True)


def test_compiled_code_gets_only_tensors_that_a_table_describes():
    matrix = torch.zeros(4, 6)
    vector = Vector([matrix], {0: range(24)}, [range(0)])
    assert tables.can_address(vector, [matrix]) and tables.can_address(vector, [matrix.t()])
    for other in (matrix.half(), matrix[:3], torch.zeros(4, 12)[:, ::2], matrix[0].expand(4, 6)):
        assert not tables.can_address(vector, [other])


class OneBitOff(TorchPass):
    def advance(self, step, messages):
        super().advance(step, messages)
        self.vector.common.view(torch.int32)[5] += 1


def missing(vector):
    raise ImportError("No module named 'triton'")


@pytest.mark.parametrize(
    ("build", "reason"),
    [(TorchPass, ""), (OneBitOff, "its common weights differ"), (missing, "No module named")],
)
def test_a_kernel_that_is_missing_or_wrong_gets_one_line(build, reason, monkeypatch, caplog):
    monkeypatch.setattr(fastest, "_with_triton", build)
    assert fastest.has_kernel.__wrapped__(torch.float32, torch.device("cpu")) == (not reason)
    assert len(caplog.text.splitlines()) == bool(reason) and reason in caplog.text


@needs_triton
@pytest.mark.parametrize(
    "check",
    [
        "agrees",
        *(
            pytest.param(check, marks=pytest.mark.slow)
            for check in ("agrees 27", "far_offsets", "needs_every_line")
        ),
    ],
)
def test_the_triton_kernel(check, tmp_path):
    check_kernels(check, tmp_path)


@needs_triton
@pytest.mark.slow
@pytest.mark.parametrize("gpu", GPUS)
def test_the_triton_kernels_compile(gpu, tmp_path):
    check_kernels(f"compiles {GPUS[gpu]}", tmp_path)


def check_kernels(check, tmp_path):
    variables = {
        "PYTHONPATH": str(TESTS / "support/helpers"),
        "TRITON_INTERPRET": str(int(not check.startswith("compiles"))),
        "TRITON_CACHE_DIR": str(tmp_path),
    }
    command = [
        sys.executable,
        TESTS / "support/worker_checks" / "trickle_kernels.py",
        *check.split(),
    ]
    done = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]


@needs_triton
@pytest.mark.slow
def test_the_counts_for_gpt2():
    variables = os.environ | {"PYTHONPATH": "", "TRITON_INTERPRET": "1"}
    command = [sys.executable, TESTS.parent / "benchmarks" / "gpu_counts.py"]
    found = json.loads(subprocess.check_output(command, env=variables))
    assert (
        found["124 M, Triton"] == found["1.5 B, Triton"] == {"launches and copies": 7, "waits": 1}
    )
    assert found["bytes for a weight, torch.float32"] == 24
