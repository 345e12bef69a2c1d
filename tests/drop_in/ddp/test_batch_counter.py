"""The global batch size leaves out the samples of steps that a GradScaler skips."""

import pytest
import torch

from arignote.drop_in.speedup.batch_size import BatchCounter


@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.parametrize("skipped", [(), (0, 1, 2), (1, 2, 3, 5, 6), (1, 3, 5)])
def test_skipped_steps_do_not_inflate_the_batch_size(skipped, accumulation):
    counter, scaler = BatchCounter(notes=None, rank=0, workers=1), torch.amp.GradScaler("cpu")
    weight = torch.nn.Parameter(torch.ones(()))
    optimizer = torch.optim.SGD([weight], 0.1)
    optimizer.register_step_post_hook(lambda *_: counter.after_step(optimizer))
    for step in range(12):
        optimizer.zero_grad()
        for _ in range(accumulation):
            counter.note_batch(2)
            scaler.scale(weight * (torch.inf if step in skipped else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert f"batch size is {2 * accumulation} " in counter.take_message(["a"], is_last_chance=False)
