"""Cases for `loops.py` that check how Arignote treats DeepSpeed's config keys."""

from typing import get_args
from unittest.mock import patch

import deepspeed
import loops
import pytest
import torch
import torch.distributed as dist
from deepspeed.runtime.zero.config import DeepSpeedZeroConfig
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


OFFLOAD = {
    "device": "cpu",
    "pin_memory": False,
    "nvme_path": "unused",
    "buffer_count": 7,
    "buffer_size": 1000,
    "max_in_cpu": 1000,
    "pipeline_read": True,
    "pipeline_write": True,
    "fast_init": True,
    "cpuadam_cores_perc": 0.5,
}
TOP_LEVEL = {
    "train_batch_size": 16,
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "managed_gradient_accumulation": True,
    "optimizer": {"type": "AdamW", "params": {"torch_adam": True}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_min_lr": 0.01, "warmup_max_lr": 0.1}},
    "fp16": {"enabled": True, "initial_scale_power": 4},
    "bf16": {"enabled": True},
    "bfloat16": {"enabled": True},
    "torch_autocast": {"enabled": True, "dtype": "bfloat16"},
    "data_types": {"grad_accum_dtype": "fp32"},
    "zero_optimization": {"stage": 1, "reduce_bucket_size": 5000, "allgather_bucket_size": 5000},
    "zero_allow_untested_optimizer": True,
    "zero_force_ds_cpu_optimizer": False,
    "prescale_gradients": True,
    "gradient_predivide_factor": 2.0,
    "communication_data_type": "fp32",
    "seq_parallel_communication_data_type": "bf16",
    "disable_allgather": True,
    "activation_checkpointing": {"partition_activations": True},
    "dataloader_drop_last": True,
    "checkpoint": {"tag_validation": "Fail"},
    "aio": {"queue_depth": 4},
    "pipeline": {"seed_layers": True},
    "timers": {"throughput": {"enabled": False}},
    "steps_per_print": 1,
    "wall_clock_breakdown": True,
    "memory_breakdown": True,
    "dump_state": True,
    "log_level": "ERROR",
    "flops_profiler": {"enabled": True, "profile_step": 100},
    # These three would need their own packages, and two of them a network service.
    "tensorboard": {"enabled": False, "job_name": "test"},
    "wandb": {"enabled": False, "project": "test"},
    "comet": {"enabled": False, "project": "test"},
    "csv_monitor": {"enabled": True, "output_path": "monitor"},
    "comms_logger": {"enabled": False, "verbose": True},
    "disable_python_gc": False,
    "deterministic_mode": False,
    "allgather_size": 5000,
    "vocabulary_size": 64,
}


def zero_settings():
    """Yield each supported ZeRO key that this DeepSpeed has, with values other than its default."""
    fields = DeepSpeedZeroConfig.model_fields
    for key in filter(fields.__contains__, compatibility._OF_ZERO.split()):
        field = fields[key]
        if key.startswith("offload_"):
            section = get_args(field.annotation)[0].model_fields
            values = [{name: OFFLOAD[name] for name in OFFLOAD if name in section}]
        elif key == "leaf_module":
            values = [{"names": ["2"]}]
        elif key == "stage":
            values = [1]
        elif bool in (field.annotation, *get_args(field.annotation)):
            values = [value for value in (False, True) if value != field.default]
        else:
            values = [2000]
        for value in values:
            yield field.alias or key, value


def check_equal_on_all_hosts(config):
    torch.manual_seed(0)
    engine = engine_for(net := network(), config)
    before = loops.weights_of(net)
    run_steps(engine, 2)
    dist.all_gather_object(everyone := [None, None], loops.weights_of(net))
    assert torch.equal(*everyone) and not torch.equal(everyone[0], before), config
    engine.destroy()


def every_supported_key_trains():
    assert set(TOP_LEVEL) == set(compatibility._SUPPORTED.split())
    assert set(OFFLOAD) == set(compatibility._OF_OFFLOAD.split())
    for key, value in TOP_LEVEL.items():
        # DeepSpeed does not allow these two keys with ZeRO.
        stage = 0 if key in ("prescale_gradients", "gradient_predivide_factor") else 2
        check_equal_on_all_hosts(config_for(stage) | {key: value})
    for key, value in zero_settings():
        for stage in (2, 3):
            config = config_for(stage)
            config["zero_optimization"].pop("stage3_gather_16bit_weights_on_model_save", None)
            config["zero_optimization"][key] = value
            check_equal_on_all_hosts(config)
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
