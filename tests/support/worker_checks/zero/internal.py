"""DeepSpeed test cases for `loops.py` that run only with a rule and make their own assertions."""

import json
import sys
from unittest.mock import patch

import deepspeed
import loops
import torch
import torch.distributed as dist
from deepspeed.moe.layer import MoE
from deepspeed.pipe import PipelineModule
from loops import config_for, engine_for, network, run_steps

from arignote.base.errors import UserError
from arignote.base.internals import deepspeed as internals
from arignote.drop_in.qsgd.sums import Sums
from arignote.drop_in.zero import hosts


def sends_once(stage):
    """Check that a worker sends its partition of the trainable gradients once per step."""
    net = network(601)
    net[0].requires_grad_(False)
    trained = sum(one.numel() for one in net.parameters() if one.requires_grad)
    config = config_for(stage)
    config["zero_optimization"] |= {"reduce_bucket_size": 10**6, "allgather_bucket_size": 10**6}
    engine = engine_for(net, config)
    with patch.object(Sums, "begin", autospec=True, side_effect=Sums.begin) as begin:
        run_steps(engine, 2)
    sent = sum(call.args[1].numel() for call in begin.call_args_list) / 2
    assert 0 <= sent - trained / (len(hosts.grid().own) if stage else 1) < 16, (sent, trained)
    return {}


def saves_without_weights():
    """Check that `GatheredParameters` sends only modified tensors between hosts."""
    engine = engine_for(net := network(), config_for(3))
    with patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        engine.save_16bit_model("saved")
        with deepspeed.zero.GatheredParameters(net.parameters(), modifier_rank=0):
            net[0].bias.data += dist.get_rank() == 0
    sent = [call for call in broadcast.call_args_list if hosts.grid().peers in call.args[2:]]
    assert len(sent) == (dist.get_rank() == hosts.grid().own[0]), sent
    return {}


def writes_without_modifier():
    """Modify a gathered weight on rank 0 without `modifier_rank`, so only its host changes."""
    with deepspeed.zero.Init(config_dict_or_path=config_for(3)):
        net = network()
    with deepspeed.zero.GatheredParameters(net[0].weight):
        net[0].weight.data += dist.get_rank() == 0
    deepspeed.initialize(model=net, config=config_for(3))
    return {"weights": loops.weights_of(net)}


class MuonWithAuxAdam(torch.optim.SGD):
    pass


class OnebitAdam(torch.optim.SGD):
    pass


def with_zero(stage=3, **settings):
    return lambda: engine_for(network(), config_for(stage, **settings))


def with_settings(**settings):
    return lambda: engine_for(network(), config_for(1) | settings)


def with_optimizer(kind):
    def build():
        net = network()
        return deepspeed.initialize(None, net, kind, net.parameters(), config=config_for(0))[0]

    return lambda: build().step()


def configured_muon():
    config = config_for(2) | {"optimizer": {"type": "Muon", "params": {"torch_adam": True}}}
    deepspeed.initialize(model=network(), config=config)[0].backward(None)


def own_group():
    group = dist.new_subgroups(1)[0]
    with deepspeed.zero.Init(data_parallel_group=group, config_dict_or_path=config_for(3)):
        net = network()
    engine_for(net, config_for(3))


def other_version(version, *absent):
    def build():
        internals.missing_name.cache_clear()
        names = patch.dict(internals._MODULE_OF, dict.fromkeys(absent, "runtime.engine"))
        with patch.object(deepspeed, "__version__", version), names:
            try:
                engine_for(network(), config_for(2))
            finally:
                internals.missing_name.cache_clear()

    return build


def sparse():
    engine = engine_for(
        torch.nn.Sequential(torch.nn.Embedding(5, 3, sparse=True), torch.nn.Linear(3, 1)),
        config_for(0),
    )
    for _ in range(loops.ACCUMULATION):
        engine.backward(engine(torch.tensor([1])).sum())
        engine.step()


REFUSED = {
    "pipeline parallelism": lambda: engine_for(
        PipelineModule(list(network()), num_stages=1), config_for(0)
    ),
    "experts": lambda: engine_for(MoE(4, torch.nn.Linear(4, 4), 2), config_for(0)),
    "tensor parallelism": with_settings(tensor_parallel={"autotp_size": 2}),
    "sequence parallelism": with_settings(sequence_parallel_size=2),
    "NVMe": with_zero(offload_param={"device": "nvme", "nvme_path": "."}),
    "ZeRO++ (zero_hpz_partition_size)": with_zero(zero_hpz_partition_size=2),
    "ZeRO++ (zero_quantized_gradients)": with_zero(zero_quantized_gradients=True),
    "1-bit": with_optimizer(lambda parameters: OnebitAdam(parameters, 0.1)),
    "with Muon": with_optimizer(lambda parameters: MuonWithAuxAdam(parameters, 0.1)),
    "Muon": configured_muon,
    "ZenFlow": with_zero(2, offload=True, zenflow={}),
    "SuperOffload": with_zero(offload_optimizer={"device": "cpu", "super_offload": True}),
    "setting ratio": with_zero(offload_optimizer={"device": "cpu", "ratio": 0.5}),
    "DeepCompile": with_settings(compile={"deepcompile": True}),
    "setting compute_grad_norm": lambda: engine_for(
        network(), config_for(2, compute_grad_norm=False) | {"gradient_clipping": 0}
    ),
    "setting data_efficiency": with_settings(data_efficiency={"enabled": True}),
    "torch_autocast in fp16": lambda: with_settings(
        torch_autocast={"enabled": True, "dtype": "float16"}
    )().step(),
    "zero.Init with a custom process group": own_group,
    "sparse gradients": sparse,
    "0.18.5 (the oldest supported version is 0.18.6": other_version("0.18.5"),
    "9.0, which does not have DeepSpeedEngine.gone": other_version("9.0", "DeepSpeedEngine.gone"),
}


def refusals():
    lines = {}
    for name, build in REFUSED.items():
        try:
            build()
        except UserError as error:
            lines[name] = str(error)
    assert list(lines) == list(REFUSED), REFUSED.keys() - lines
    off = {"compile": {"deepcompile": False}, "tensor_parallel": {"autotp_size": 1}}
    run_steps(with_settings(**off, data_efficiency={"enabled": False}, only_for_the_script=3)(), 1)
    sys.stderr.write(f"refused: {json.dumps(lines)}\n")
    return {}


loops.main(globals())
