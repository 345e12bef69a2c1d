"""With TRITON_INTERPRET=1, Triton's interpreter runs our kernels. Otherwise they are missing."""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path

import numpy as np
import torch

from simulated_gpu.streams import counts, current_stream, plain
from simulated_gpu.tensors import HOST, place, put

_interpreter = threading.Lock()


def _launch(kernel, programs, *arguments):
    (where,) = {place(one) for one in arguments if torch.is_tensor(one)}
    assert where >= 0, "a kernel cannot read host memory"
    counts["kernels"] += 1
    # The kernel is not queued, because the memory behind its addresses would not stay.
    current_stream(where).run()
    with _interpreter, plain(), np.errstate(all="ignore"):
        kernel[(programs,)](*map(_as_on_host, arguments))


def _as_on_host(value):
    if not torch.is_tensor(value):
        return value
    return put(torch._C._from_dlpack(torch._C._to_dlpack(value)), HOST)


def install():
    if os.environ.get("TRITON_INTERPRET") != "1":
        sys.modules["arignote.rules.trickle.passes.with_triton"] = None
        sys.modules["arignote.unchanged.qsgd.with_triton"] = None
        return
    sys.path.append(str(Path(sys.prefix, "triton")))
    from arignote.rules.trickle.passes import with_triton as of_trickle
    from arignote.unchanged.qsgd import with_triton as of_qsgd

    of_qsgd.launch = of_trickle.launch = _launch
