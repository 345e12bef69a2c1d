"""Cases for `loops.py` that check how Arignote treats DeepSpeed's config keys."""

from unittest.mock import patch

import deepspeed
import loops
import pytest
from loops import config_for, engine_for, network, run_steps

from arignote.base.errors import UserError
from arignote.drop_in.zero import compatibility

looked_up = set()


class RecordingConfig(dict):
    """Records every top-level key that DeepSpeed looks up, whether or not the config has it."""

    def __contains__(self, key):
        looked_up.add(key)
        return super().__contains__(key)

    def get(self, key, default=None):
        looked_up.add(key)
        return super().get(key, default)

    def keys(self):
        return self  # DeepSpeed often writes `key in config.keys()`.


def train_with(**keys):
    run_steps(engine_for(network(), config_for(2) | keys), 1)


def every_key_that_deepspeed_reads_is_listed():
    for stage in (0, 2, 3):
        run_steps(engine_for(network(), RecordingConfig(config_for(stage))), 1)
    assert {"optimizer", "tensor_parallel", "data_efficiency"} <= looked_up, looked_up
    unlisted = sorted(key for key in looked_up if not compatibility.is_listed(key))
    assert not unlisted, f"add these keys to a list in drop_in/zero/compatibility.py: {unlisted}"
    return {}


def ignored_keys_are_accepted():
    with patch.object(deepspeed, "__version__", compatibility.NEWEST_TESTED):
        train_with(offload_optimizer={"device": "cpu"}, stage=3, vocabulary_size=64)
    return {}


def a_key_is_unsupported_from_the_release_that_added_it():
    with patch.object(deepspeed, "__version__", "0.19.5"):
        engine_for(network(), config_for(2) | {"gradient_allreduce_op": "sum"})
    with (
        patch.object(deepspeed, "__version__", "0.19.6+abc123"),
        pytest.raises(UserError, match="gradient_allreduce_op"),
    ):
        engine_for(network(), config_for(2) | {"gradient_allreduce_op": "sum"})
    return {}


def a_newer_release_has_unlisted_keys():
    with patch.object(deepspeed, "__version__", "9.0.0"):
        train_with()
        for _ in range(2):
            train_with(new_feature={"enabled": True}, new_switch=False)
    return {}


loops.main(globals())
