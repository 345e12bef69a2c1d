"""Hide the backend's Python code from autograd and from the compiler, as gloo's C++ code is."""

from __future__ import annotations

from typing import Any

import torch

from arignote.base.internals import not_compiled as not_compiled

_C: Any = torch._C
c10d = _C._distributed_c10d

below_autograd = _C._AutoDispatchBelowADInplaceOrView
"""A context in which operations record no graph and do not count as changes of their tensors.

So they may write to parameters, to tensors that are saved for backward and to inference tensors.
"""
