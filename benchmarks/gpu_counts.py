"""Count the kernel launches, synchronizations and memory traffic of a `trickle` step for GPT-2.

The benchmark uses meta tensors and Triton's interpreter, so it needs no GPU.

    TRITON_INTERPRET=1 python benchmarks/gpu_counts.py

The rule's own code runs on tensors without memory, for two senders, AdamW and a delay of 2. The
bytes for a weight are those that Triton's interpreter loads and stores for a small tensor.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from unittest.mock import patch

import numpy as np
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from triton.runtime.interpreter import InterpreterBuilder

from arignote.base import accelerator
from arignote.comm.serial import SerialCommunicator
from arignote.replica import module_replica
from arignote.replica.torch_replica import plain_vector
from arignote.rules.trickle import weights as trickle_weights
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.coefficients import Coefficients
from arignote.rules.trickle.passes import with_triton
from arignote.rules.trickle.passes.with_torch import TorchPass
from arignote.rules.trickle.transport import Transport

AMOUNT = Amount(one_in=127, delay=2)
MODELS = {"124 M": (768, 12), "1.5 B": (1600, 48)}
counts = Counter()


def gpt2(width, layers):
    norm = [(width,), (width,)]
    attention = [(width, 3 * width), (3 * width,), (width, width), (width,)]
    dense = [(width, 4 * width), (4 * width,), (4 * width, width), (width,)]
    return [(50257, width), (1024, width), *(norm + attention + norm + dense) * layers, *norm]


class Device(TorchDispatchMode):
    """Counts operations on meta tensors and simulates copies between them and the CPU."""

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        devices = {one.device.type for one in tree_leaves(args) if torch.is_tensor(one)}
        if kwargs.get("device"):
            devices.add(kwargs["device"].type)
        if operator.is_view or "meta" not in devices:
            return operator(*args, **kwargs)
        counts["launches and copies"] += 1
        if operator is torch.ops.aten.copy_.default and "cpu" in devices:
            counts["waits"] += not any(args[2:])
            return args[0]
        if operator is torch.ops.aten._to_copy.default and "cpu" in devices:
            counts["waits"] += not kwargs.get("non_blocking")
            return torch.zeros_like(args[0], device=kwargs["device"])
        return operator(*args, **kwargs)


def count_step(shapes, kind, device, dtype=torch.float32):
    """Return the operation counts of one `trickle` step that applies incoming messages."""
    module = nn.ParameterList(torch.ones(shape, dtype=dtype, device=device) for shape in shapes)
    optimizer = torch.optim.AdamW(module.parameters())
    for one in module:
        one.grad = torch.ones_like(one)
        optimizer.state[one].update(step=torch.ones(()), exp_avg=one.grad, exp_avg_sq=one.grad)
    # All meta tensors have the same address.
    with patch.object(module_replica, "refuse_shared_memory"):
        replica = module_replica.ModuleReplica(
            module, [optimizer], allocate=plain_vector, gradients=False, weights=True, in_place=True
        )
    transport = Transport(SerialCommunicator(), None, 0)
    transport.senders = 2
    transport._sender_of = [0, 1]
    with patch.object(trickle_weights, "FastestPass", kind):
        weights = trickle_weights.Weights(replica, transport)
    weights.allocate_messages(AMOUNT)
    transport.in_flight.append(transport.next_gather())
    coefficients = Coefficients(1.2, 0.05, 4.0)
    for is_due in (False, True):
        counts.clear()
        with Device(), patch.object(accelerator.Mark, "wait", lambda _: counts.update(["waits"])):
            weights.prepare_step(replica)
            transport.in_flight.append(weights.advance(replica, coefficients, (), is_due=is_due))
    return dict(counts)


def counting(name, mask_at):
    """Return a patch that counts the bytes of the interpreter's loads or stores."""
    original = getattr(InterpreterBuilder, name)

    def access(builder, pointers, *rest):
        # Only the tiles of weights have several rows. The rest are messages and small tables.
        if pointers.data.ndim == 2 and len(pointers.data) > 1:
            size = pointers.get_element_ty().primitive_bitwidth // 8
            counts["bytes"] += int(rest[mask_at].data.sum()) * size
        return original(builder, pointers, *rest)

    return patch.object(InterpreterBuilder, name, access)


def main():
    found = {}
    for name, sizes in MODELS.items():
        with patch.object(with_triton, "launch", lambda *_: counts.update(["launches and copies"])):
            found[f"{name}, Triton"] = count_step(gpt2(*sizes), with_triton.TritonPass, "meta")
        found[f"{name}, torch"] = count_step(gpt2(*sizes), TorchPass, "meta")
    length = 64 * AMOUNT.one_in
    with counting("create_masked_load", 0), counting("create_masked_store", 1):
        for dtype in (torch.float32, torch.bfloat16):
            moved = count_step([(length,)], with_triton.TritonPass, "cpu", dtype)["bytes"]
            found[f"bytes for a weight, {dtype}"] = moved / length
    sys.stdout.write(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    with np.errstate(all="ignore"):
        main()
