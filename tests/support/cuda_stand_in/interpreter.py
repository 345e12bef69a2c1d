"""Run Triton kernels on the CUDA emulator's device memory, using Triton's interpreter.

Setting TRITON_INTERPRET is not enough: programs can detect it, and the interpreter then copies the
arguments, which breaks kernels that read tables of pointers. Kernels run synchronously in the
launching thread, after the stream's earlier work.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
from collections import Counter
from typing import Any

import numpy as np
from triton import JITFunction, language
from triton.language.extra import libdevice
from triton.runtime.interpreter import GridExecutor, InterpretedFunction, InterpreterBuilder

from cuda_stand_in import runtime

# The interpreter keeps the running program's index in a global variable.
ONE_AT_A_TIME = threading.Lock()
launches: Counter[str] = Counter()
"""How often each kernel has run."""


def launch(kernel: JITFunction, *arguments: Any, **options: Any) -> None:
    torch = sys.modules["torch"]
    # On a GPU, Triton builds its launcher first.
    if not (os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")):
        raise RuntimeError("Failed to find C compiler. Please specify via CC environment variable.")
    stream = torch.cuda.current_stream()
    for value in (*arguments, *options.values()):
        if torch.is_tensor(value) and value.device != stream.device and not value.is_pinned():
            raise ValueError(f"a kernel on {stream.device} got a tensor on {value.device}")
    runtime().stand_in_begin_kernel(stream.cuda_stream)
    with ONE_AT_A_TIME, np.errstate(all="ignore"):
        launches[kernel.__name__] += 1
        InterpretedFunction(kernel.fn).run(*arguments, **options)


def call_within_kernel(function: JITFunction, *arguments: Any, **options: Any) -> Any:
    return InterpretedFunction(function.fn)(*arguments, **options)


def binary_op(
    builder: Any, left: Any, right: Any, operation: Any, usual: Any = InterpreterBuilder.binary_op
) -> Any:
    # The interpreter would compute with the bits of bfloat16 as integers.
    if is_narrow := left.dtype.scalar == language.bfloat16:
        left, right = (builder.cast_impl(side, language.float32) for side in (left, right))
    result = usual(builder, left, right, operation)
    if result.data.dtype == np.bool_:
        # It gives a comparison its operands' type, and then refuses it as a mask.
        result.dtype = language.int1
    elif is_narrow:
        result = builder.cast_impl(result, language.bfloat16)
    return result


def install() -> None:
    InterpreterBuilder.binary_op = binary_op
    # On a GPU, a minimum or a maximum drops a NaN.
    InterpreterBuilder.create_minnumf = lambda *arguments: binary_op(*arguments, np.fmin)
    InterpreterBuilder.create_maxnumf = lambda *arguments: binary_op(*arguments, np.fmax)
    # The interpreter has none of NVIDIA's functions, and TRL's kernels use this one.
    libdevice.expm1 = lambda x: language.exp(x) - 1
    JITFunction.run = launch
    JITFunction.__call__ = call_within_kernel
    GridExecutor._init_args_hst = lambda _, arguments, options: (arguments, options)
    GridExecutor._restore_args_dev = lambda *_: None
