"""Models that a release saved with `torch.save(model)` can still be loaded.

A pickled model refers to its hooks by module and name, so these paths are stored in users' files.
"""

import pickle

import pytest

from arignote import hooks, horovod
from arignote.drop_in.ddp import mismatched_buffers
from arignote.drop_in.fsdp import loading


def load_global(module, name):
    """Unpickle a reference to a function, as it appears in a saved model."""
    return pickle.loads(pickle.GLOBAL + f"{module}\n{name}\n".encode() + pickle.STOP)


@pytest.mark.parametrize(
    "module",
    [
        "arignote.ddp.unlike_buffers",  # 0.5.0 and 0.6.0
        "arignote.unchanged.ddp.unlike_buffers",  # 0.7.0
        "arignote.unchanged.ddp.mismatched_buffers",  # 0.8.0 to 0.10.0
        "arignote.drop_in.ddp.mismatched_buffers",
    ],
)
def test_the_forward_hook_of_a_ddp_model_loads(module):
    assert load_global(module, "_before_forward") is mismatched_buffers._before_forward


@pytest.mark.parametrize(
    "module",
    [
        "arignote.fsdp.loading",  # 0.5.0 and 0.6.0
        "arignote.unchanged.fsdp.loading",  # 0.7.0 to 0.10.0
        "arignote.drop_in.fsdp.loading",
    ],
)
def test_the_load_hook_of_an_fsdp_layer_loads(module):
    assert load_global(module, "_before_load") is loading._before_load


@pytest.mark.parametrize(
    ("module", "current"),
    [
        ("arignote.compat.hooks", hooks.CodecState),
        ("arignote.compat.hooks", hooks.codec_hook),
        ("arignote.compat.horovod.batch_norm", horovod.SyncBatchNorm),
    ],
)
def test_the_classes_that_were_pickled_from_compat_load(module, current):
    assert load_global(module, current.__name__) is current
