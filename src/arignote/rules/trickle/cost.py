"""Estimate the time of `trickle`'s per-step pass over the weights, before switching to the rule."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from arignote.base import accelerator, limits
from arignote.rules.trickle.amount import DENSE
from arignote.rules.trickle.codec import Rows, SparseCodec
from arignote.rules.trickle.coefficients import Coefficients
from arignote.rules.trickle.origins import Origins, Terms
from arignote.rules.trickle.passes import windows
from arignote.rules.trickle.passes.base import Messages, Step, Vector
from arignote.rules.trickle.passes.fastest import FastestPass

_MOST_ELEMENTS = 4 * windows.ELEMENTS
"""With several windows, the copies in both directions overlap as they do in a large model."""
_ELEMENTS_PER_THREAD = 1 << 22
_BYTES_PER_ELEMENT = 64
"""An upper bound for the sample, its state, and the temporaries of a pass without Triton."""
_REPEATS = 2


def pass_seconds(weights: Sequence[Tensor], state: str) -> float:
    """Estimate the time of `trickle`'s update pass over `weights` by timing a synthetic sample.

    Args:
        state: "gpu" or "host", as in the rule's option.

    Returns:
        The seconds for one pass, or infinity if even the sample runs out of memory.
    """
    counts = Counter[tuple[torch.dtype, torch.device]]()
    for one in weights:
        counts[one.dtype, one.device] += one.numel()
    seconds = 0.0
    for (dtype, device), count in (+counts).items():
        if accelerator.is_gpu(device):
            most, free = _MOST_ELEMENTS, accelerator.spare_bytes(device)[1]
        else:
            most = min(_MOST_ELEMENTS, _ELEMENTS_PER_THREAD * torch.get_num_threads())
            free = limits.free_memory_bytes()
        sampled = max(1, min(count, most, free // _BYTES_PER_ELEMENT))
        try:
            seconds += time_sample(sampled, dtype, device, state) * count / sampled
        except RuntimeError as error:
            if not accelerator.is_out_of_memory(error):
                raise
            return math.inf
    return seconds


def time_sample(
    count: int, dtype: torch.dtype, device: torch.device, state: str = "gpu", one_in: int = DENSE
) -> float:
    """Time one update pass over `count` synthetic weights with Adam, two senders and delay 2.

    Dense messages are the default because they cost the most, and the pass matters most on networks
    that are fast enough for them.
    """
    # The script's random generators must not advance.
    noise = torch.from_numpy(np.random.default_rng(0).random(8191, np.float32)).to(device, dtype)
    weights, first, second = (noise.repeat(count // len(noise) + 1)[:count] for _ in range(3))
    vector = Vector([weights], {0: range(count)}, [range(1)], is_on_host=state == "host")
    vector.common.zero_()
    code = SparseCodec(one_in, [count])
    buffer = torch.zeros(4, code.message_bytes, dtype=torch.uint8, device=device)
    messages = Messages(code, buffer, Rows([0, 2], [0, 1], 3), [0.5, 0.5])
    origins = Origins(np.array([Terms(1e-2, 1e-3, is_adam=True)]), [first], [second], [None])
    step = Step([weights], origins, np.array([0.999]), Coefficients(1.2, 0.05, 4.0))
    chosen = FastestPass(vector)
    chosen.plan([weights])
    chosen.advance(step, messages)
    # Empty messages would be faster to add than real ones.
    buffer[:3] = buffer[3]
    return shortest_seconds(partial(chosen.advance, step, messages), device)


def shortest_seconds(work: Callable[[], object], device: torch.device) -> float:
    """Return the fastest of several timed calls to `work`, which the caller must warm up first."""
    accelerator.Mark(device).wait()
    times = []
    for _ in range(_REPEATS):
        begun = time.perf_counter()
        work()
        accelerator.Mark(device).wait()
        times.append(time.perf_counter() - begun)
    return min(times)
