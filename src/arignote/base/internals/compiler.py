"""Keep torch's compiler out of our code."""

from __future__ import annotations

from types import FunctionType
from typing import Any, TypeVar

from arignote.base.internals.assumptions import assumption, works
from arignote.base.lazy import torch

T = TypeVar("T")

COMPILER_MODULE = "torch._dynamo"


def not_compiled(target: T) -> T:
    """Keep `torch.compile` out of a function, or a class's methods, and of all that they call.

    Torch's C++ code calls them while a compiled model runs. Unlike `torch.compiler.disable`, this
    costs nothing in a call, and does not import the compiler, which takes seconds.
    """
    if isinstance(target, type):
        for name, member in list(vars(target).items()):
            if isinstance(member, FunctionType):
                setattr(target, name, not_compiled(member))
        return target
    hide: Any = _skip if works("skipped frames") else torch.compiler.disable
    hidden: T = hide(target)
    return hidden


def _skip(function: Any) -> Any:
    core: Any = torch._C
    frames = core._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    frames.set_code_exec_strategy(function.__code__, skip)
    # The compiler looks for this mark before it inlines a call.
    function._torchdynamo_disable = True
    return function


@assumption("skipped frames")
def _frames_can_be_skipped() -> bool:
    # Only the compiler itself could show that it obeys.
    return bool(_skip(lambda: True)())
