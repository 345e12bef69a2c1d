"""Checks of trickle's Triton kernels that need no GPU; the argument names one.

They have a process of their own, because Triton reads TRITON_INTERPRET when it is imported.
"""

from __future__ import annotations

import ast
import importlib.util
import multiprocessing
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
import triton
from drawn_steps import drawn_steps
from triton.backends.compiler import GPUTarget
from triton.runtime.interpreter import InterpreterBuilder

from arignote.rules.trickle.codec import Rows, SparseCodec
from arignote.rules.trickle.coefficients import Coefficients
from arignote.rules.trickle.origins import Origins, Terms
from arignote.rules.trickle.passes import kernels, with_triton
from arignote.rules.trickle.passes.base import Messages, Step, Vector
from arignote.rules.trickle.passes.check import Example, difference
from arignote.rules.trickle.passes.fastest import FastestPass
from arignote.rules.trickle.passes.with_triton import TritonPass

DTYPES = torch.float32, torch.bfloat16, torch.float16

# On a GPU, a minimum or a maximum drops a NaN. The interpreter would keep it.
InterpreterBuilder.create_minnumf = lambda builder, a, b: builder.binary_op(a, b, np.fmin)
InterpreterBuilder.create_maxnumf = lambda builder, a, b: builder.binary_op(a, b, np.fmax)


def splat(builder, layout, scalar, usual=InterpreterBuilder.create_splat):
    """Broadcast a scalar in Triton's interpreter, keeping masks boolean as Triton 3.9 requires."""
    repeated = usual(builder, layout, scalar)
    if scalar.data.dtype == bool:
        repeated.data = repeated.data.astype(bool)
    return repeated


InterpreterBuilder.create_splat = splat


def agrees(count="9"):
    for example in drawn_steps(int(count), DTYPES):
        fault = difference(example.run(TritonPass), example.run(FastestPass))
        assert not fault, f"{example}: {fault}"
        if example.seed % 9 in (0, 1):
            assert not difference(example.reduce(with_triton.reduce), example.reduce(None)), example


def far_offsets():
    """Check the kernel at offsets beyond 2**31, using only the end of a huge, untouched tensor."""
    found = []
    for build, start in ((TritonPass, 2**31 + 5), (FastestPass, 0)):
        torch.manual_seed(0)
        weights = torch.empty(start + 300)
        vector = Vector([weights], {0: range(start, start + 300)}, [range(start, start + 300, 7)])
        vector.common[start:] = torch.randn(300)
        weights[start:] = torch.randn(300)
        code = SparseCodec(3, [300])
        buffer = torch.zeros(1, code.message_bytes, dtype=torch.uint8)
        origins = Origins(np.array([Terms(a=0.1)]), [weights], [None], [None])
        step = Step([weights], origins, np.array([0.9]), Coefficients(1.3, 0.2, 1.0))
        chosen = build(vector)
        chosen.plan([weights])
        chosen.advance(step, Messages(code, buffer, Rows([], [], 0), []))
        found.append([weights[start:], vector.common[start:], buffer[0, 8:], vector.samples[:, :9]])
    torch.testing.assert_close(*found)


def compiles(backend, architecture, warp_size):
    """Compile the Triton kernels for a GPU target with real launch arguments, without running."""
    target = GPUTarget(backend, ast.literal_eval(architecture), int(warp_size))
    driver = SimpleNamespace(
        get_current_target=lambda: target,
        get_current_device=lambda: 0,
        get_current_stream=lambda _: 0,
    )
    triton.runtime.driver.set_active(driver)
    binaries = set()

    def compile_only(kernel, programs, *arguments):
        stages = kernel.warmup(*arguments, grid=(programs,), **with_triton.OPTIONS).asm
        binaries.add(stages["cubin" if backend == "cuda" else "hsaco"])
        assert not re.search(r"fmuladd|f(add|mul) (\w+ )*(contract|fast)", stages["llir"])
        # NVIDIA's assembler may fuse only products that name no rounding.
        assert not re.search(r"\bmul\.f32", stages.get("ptx", ""))
        # Neighboring threads must read neighboring weights, not the same column of several rows.
        assert "order = [0, 1]" not in stages["ttgir"]

    def reduce_to_nothing(remainder, bounds, scales, codes, *rest):
        with_triton.reduce(remainder, bounds, scales.clone(), codes.clone(), *rest)

    with_triton.launch = compile_only
    for dtype in DTYPES:
        for height in (15, 361):
            Example(dtype, height).run(TritonPass)
            Example(dtype, height).reduce(reduce_to_nothing)
    assert len(binaries) == 3 * len(DTYPES) + 1
    plain = Coefficients(1.0, 0.0, 1.0)
    Example(torch.float32, 1, [(4096,)], [1.0], 16, plain).run(TritonPass)
    assert len(binaries) == 3 * len(DTYPES) + 1, "another amount has compiled another kernel"


def needs_every_line():
    """Mutation-test the kernels: remove one statement at a time and expect the checks to fail."""
    source = Path(kernels.__file__).read_text()
    torch.set_num_threads(1)  # Torch's threads do not survive a fork.
    agrees("1")
    survivors = []
    for statement in _updates(ast.parse(source)):
        lines = source.splitlines()
        lines[statement.lineno - 1 : statement.end_lineno] = [" " * statement.col_offset + "pass"]
        path = Path(f"without_{statement.lineno}.py").resolve()
        path.write_text("\n".join(lines))
        spec = importlib.util.spec_from_file_location(path.stem, path)
        with_triton.kernels = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(with_triton.kernels)
        # A wrong kernel may write anywhere, so it gets a process of its own.
        child = multiprocessing.get_context("fork").Process(target=agrees)
        child.start()
        child.join()
        if child.exitcode == 0:
            survivors.append(ast.unparse(statement))
    # The interpreter has only one thread.
    assert survivors == ["tl.debug_barrier()"], survivors


def _updates(module):
    # Without one of its lines, the search would not end.
    for function in (one for one in module.body if getattr(one, "name", "_search") != "_search"):
        known = {argument.arg for argument in function.args.args}
        statements = [node for node in ast.walk(function) if isinstance(node, ast.stmt)]
        for node in sorted(statements, key=lambda node: node.lineno):
            if isinstance(node, ast.Assign):
                names = set(re.findall(r"\w+", ast.unparse(node.targets[0])))
                if names <= known:
                    yield node
                known |= names
            is_call = isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
            if is_call or isinstance(node, ast.AugAssign):
                yield node


if __name__ == "__main__":
    with np.errstate(all="ignore"):
        globals()[sys.argv[1]](*sys.argv[2:])
