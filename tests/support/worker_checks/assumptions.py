"""Check Arignote's assumptions about library internals, and that its optional patches apply."""

import inspect
import json
import sys
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

from torch.distributed.fsdp import FSDPModule

import arignote
from arignote.base.internals import assumptions, fsdp, lightning, rendezvous

PATCHED = [
    "torch.distributed.checkpoint.state_dict_saver:_stateful_to_state_dict",
    "torch.distributed.device_mesh:init_process_group",
    "torch.distributed.distributed_c10d:_get_pg_default_device",
    "torch.distributed.tensor._api:_dtensor_init_helper",
    "torch.distributed.tensor.experimental:context_parallel",
    "transformers:GenerationMixin._has_unfinished_sequences",
    "lightning.fabric.connector:_Connector._set_parallel_devices_and_init_accelerator",
    "lightning.fabric.strategies:Strategy.setup_optimizer",
    "lightning.fabric:Fabric._validate_launched",
    "lightning.fabric:Fabric.init_module",
    "lightning.pytorch:Trainer.init_module",
    "lightning.pytorch.loops:_TrainingEpochLoop._broadcast_sigterm_tensor",
    "lightning.pytorch.strategies:Strategy.setup_optimizers",
    "lightning.pytorch.trainer.connectors.accelerator_connector:"
    "_AcceleratorConnector._set_parallel_devices_and_init_accelerator",
]
STATE = "torch.distributed.fsdp._fully_shard._fsdp_state"
RENDEZVOUS = "torch.distributed.elastic.rendezvous"
WORDS = {
    STATE: ["self._pre_backward"],
    f"{RENDEZVOUS}.c10d_rendezvous_backend:_create_tcp_store": ["(params", "TCPStore("],
    f"{RENDEZVOUS}.dynamic_rendezvous:DynamicRendezvousHandler": ["def next_rendezvous("],
    f"{RENDEZVOUS}.static_tcp_rendezvous": ["self.world_size", "TCPStore("],
    "torch.nn.parallel.distributed": [
        "._ddp_params_and_buffers_to_ignore",
        "self._inside_ddp_forward()",
        "self._lazy_init_ran",
        "self._use_python_reducer",
        "self.buffer_hook",
        "self.forward_sync_buffers",
        "self.modules_buffers",
        "self.named_module_buffers",
        "self.skip_all_reduce_unused_params",
    ],
    "torch.optim.lr_scheduler": ["_opt_called"],
    "torch.utils.data.dataloader": ["self._index_sampler", "self._iterator", "self._sampler_iter"],
    "torch._dynamo.utils:run_node": ["call_method"],
    "accelerate.utils.launch": ["is_port_in_use("],
    "lightning.pytorch.strategies.ddp": ["self._start_method"],
    "transformers.trainer": [
        ".average_tokens_across_devices",
        "self._maybe_log_save_evaluate(",
        "self._save_checkpoint(",
        "self.get_batch_samples(",
        "self.set_initial_training_values(",
    ],
}
"""Names that Arignote relies on without failing if they vanish, keyed by where they appear."""
if hasattr(FSDPModule, "finalize_backward"):
    PATCHED.append(f"{STATE}:FSDPState.wait_for_gradient_reduction")
    WORDS[STATE].append(".manual_backward_finalization")


def is_ours(name):
    file = Path(resolve_name(name).__code__.co_filename)
    return file.is_relative_to(Path(arignote.__file__).parent)


def never_called(*_):
    raise AssertionError


for module in sys.argv[1:]:
    import_module(module)
for function in fsdp._FUNCTIONS:
    fsdp.replace_function(function, never_called)
fsdp.after_reductions(never_called)
fsdp.before_checkpoint(never_called)
fsdp.replace_factories(never_called)
fsdp.replace_question_of_generate(never_called)
lightning.watch(never_called, never_called, never_called)
lightning._patch_public_classes()
lightning.replace_sigterm_check(None)
for patch in (*rendezvous.patches_of_meshes(), *rendezvous.patches_of_default_device(never_called)):
    patch.hold()

sources = {name: inspect.getsource(resolve_name(name)) for name in WORDS}
found = {
    "checks": len(assumptions._CHECKS),
    "failed": [name for name in assumptions._CHECKS if not assumptions.works(name)],
    "unpatched": [name for name in PATCHED if not is_ours(name)],
    "missing": [word for name in WORDS for word in WORDS[name] if word not in sources[name]],
}
print(json.dumps(found))
