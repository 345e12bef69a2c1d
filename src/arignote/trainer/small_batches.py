"""Give a clear error if training fails on a single-sample batch, as it does with batch norm."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from arignote.base import failure
from arignote.base.errors import UserError
from arignote.trainer.scheduler import Sampler

_OF_BATCH_NORM = "Expected more than 1 value per channel"


@contextmanager
def explaining_one_sample(sampler: Sampler, consumed: int) -> Iterator[None]:
    """Explain errors that the forward pass raises because a batch has only one sample.

    Raises:
        UserError: batch norm rejected the batch.
    """
    try:
        yield
    except Exception as error:
        is_last = sampler.samples_at(consumed) < sampler.global_batch_size
        which = "the last batch of the epoch" if is_last else "each batch"
        cause = f"{which} gives a worker only one sample"
        if _OF_BATCH_NORM in str(error):
            raise UserError(
                f"{cause}, but batch norm needs at least two. To fix this, {_remedy(sampler)}."
            ) from None
        if is_last:
            failure.likely_cause = f"{cause}. If the model needs more than one, {_remedy(sampler)}."
        raise


def _remedy(sampler: Sampler) -> str:
    size = sampler.batch_size_without_single_samples()
    return f"use --batch-size {size} instead" if size else "use fewer workers or more samples"
