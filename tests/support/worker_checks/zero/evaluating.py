"""Cases for `loops.py` in which a DeepSpeed engine is evaluated under trickle."""

import sys
from functools import partial

import loops
import torch
import torch.distributed as dist
from deepspeed.runtime.zero import GatheredParameters
from deepspeed.runtime.zero.offload_config import OffloadStateTypeEnum
from loops import engine_for, weights_of
from trickling import build, check_learned, count_models, loss_of, own_half, run_case, train

from arignote.drop_in.evaluation import vote

vote.LONG_SECONDS = 3600  # A vote that nobody declines must fail the test.


def averages(stage, **options):
    engine = build(stage, **options)

    def predict():
        with torch.no_grad():
            loss_of(engine, 1000)

    for trigger in engine.eval, predict, engine.module.eval:
        engine.train()
        assert count_models(train(engine, 20)) == 2
        trigger()
        assert count_models(engine) == 1
    check_learned(engine)
    return {}


def leaves_loaded_weights(stage):
    engine = train(build(stage), 8)
    parameters = list(engine.module.parameters())
    with GatheredParameters(parameters, modifier_rank=0):
        for parameter in parameters:
            parameter.data.fill_(0.5)
    engine.eval()
    assert weights_of(engine.module).eq(0.5).all()
    return {}


def leaves_gathered_weights():
    engine = train(build(3), 8)
    with GatheredParameters(list(engine.module.parameters())):
        engine.eval()
        assert engine.module[0].weight.numel()
    return {}


def drops_a_forward_pass(stage):
    engine = train(build(stage), 8)
    loss = loss_of(engine, 0)
    engine.eval()
    assert count_models(engine) == 2
    del loss
    engine.eval()
    assert count_models(engine) == 1
    train(engine, 2)
    return {}


def leaves_offloaded_weights(stage):
    engine = train(build(stage, dtype="bf16"), 8)
    include = [OffloadStateTypeEnum.lp_params, OffloadStateTypeEnum.hp_params]
    engine.offload_states(include, pin_memory=False)
    engine.eval()
    engine.reload_states()
    assert count_models(engine) == 2
    engine.eval()
    assert count_models(engine) == 1
    return {}


def changes_frozen_weights(stage):
    (net := loops.network())[0].requires_grad_(False)
    config = loops.config_for(stage) | {"gradient_accumulation_steps": 1}
    engine = train(engine_for(net, config, adam=True), 3)
    net[0].bias.data += own_half()
    train(engine, 20).destroy()
    return {}


def freezes_for_a_while(stage):
    """ZeRO trains this layer, so it must not be compared as a frozen layer."""
    engine = train(build(stage), 3 * (int(stage) == 3))
    engine.module[0].requires_grad_(False)
    train(engine, 8).module[0].requires_grad_(True)
    train(engine, 20)
    return {}


def evaluates_without_a_group(stage):
    """This must be the last case."""
    engine = train(build(stage), 8)
    if dist.get_rank() == 0:
        torch.save({}, f"{sys.argv[1]}.pt")
    dist.destroy_process_group()
    engine.eval()
    sys.exit()


def only_one_host_evaluates(stage):
    engine = build(stage)
    for waits in False, True:
        engine.train()
        train(engine, 8)
        if not own_half():
            engine.eval()
        if waits:
            dist.barrier()
    assert count_models(engine) == 2
    return {}


if __name__ == "__main__":
    loops.main({name: partial(run_case, case) for name, case in globals().items()})
