"""DeepSpeed training loops that the tests run with and without a rule to compare the results.

    loops.py NAME CASE...      worker 0 stores what each case returns in NAME.pt

A case is a function of this file, and its options: `train,stage=2,offload`.
"""

import gc
import logging
import os
import sys
import warnings
import weakref
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from traceback import walk_stack

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.runtime.zero import GatheredParameters, Init
from deepspeed.utils import safe_get_full_grad, safe_set_full_grad
from torch import nn

ACCUMULATION = 2


def start():
    warnings.simplefilter("ignore")
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled.
    deepspeed.get_accelerator().is_fp16_supported = lambda: True  # Any CPU computes it, if slowly.
    deepspeed.get_accelerator().is_bf16_supported = lambda: True
    deepspeed.utils.logger.setLevel(logging.ERROR)
    deepspeed.init_distributed("nccl" if torch.cuda.is_available() else "gloo")
    if not torch.cuda.is_available():
        # DeepSpeed 0.17 waits only for the last of several gathers, but gloo may reorder them.
        for name in ("all_gather", "all_gather_into_tensor"):
            setattr(deepspeed.comm, name, partial(completed, getattr(deepspeed.comm, name)))


def completed(collective, *arguments, **options):
    if (work := collective(*arguments, **options)) is not None:
        work.wait()
    return work


def network(width=37):
    """Return an MLP whose sizes do not divide evenly among workers, including a bias of size 1."""
    layers = [nn.Linear(11, width), nn.Tanh(), nn.Linear(width, width + 2), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(width + 2, 5), nn.Linear(5, 1))


def config_for(
    stage, *, offload=False, parameters=False, dtype="", wide=False, immediate=False, **zero
):
    zero |= {"stage": stage, "reduce_bucket_size": 5000, "allgather_bucket_size": 5000}
    if stage == 3:
        zero |= {"stage3_param_persistence_threshold": 10, "sub_group_size": 1000}
        zero["stage3_gather_16bit_weights_on_model_save"] = True
    pinned = {"device": "cpu", "pin_memory": torch.cuda.is_available()}
    zero |= {"offload_optimizer": pinned} if offload else {}
    zero |= {"offload_param": pinned} if parameters else {}
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": ACCUMULATION,
        "gradient_clipping": 0.3,
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
    }
    if dtype:
        scaling = {"initial_scale_power": 8, "hysteresis": 1} if dtype == "fp16" else {}
        config[dtype] = {"enabled": True, **scaling}
    if immediate:
        config["bf16"]["immediate_grad_update"] = True
    return config | ({"data_types": {"grad_accum_dtype": "fp32"}} if wide else {})


def engine_for(net, config, *, adam=False, **more):
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    groups = [{"params": trained[::2], "weight_decay": 0.01}, {"params": trained[1::2]}]
    if adam:
        optimizer = torch.optim.AdamW(groups, 0.01, eps=1e-4)
    else:
        optimizer = torch.optim.SGD(groups, 0.2, momentum=0.9)
    return deepspeed.initialize(model=net, optimizer=optimizer, config=config, **more)[0]


def weights_of(net):
    with GatheredParameters(list(net.parameters())):
        return torch.cat([one.detach().float().cpu().reshape(-1) for one in net.parameters()])


def loss_of(engine, step, part):
    generator = torch.Generator().manual_seed(1000 * step + 100 * part + dist.get_rank())
    x = torch.randn(4, 11, generator=generator).to(engine.device, next(engine.parameters()).dtype)
    return (engine(x) - 3 * x[:, :1]).float().square().mean()


def run_steps(engine, steps, *, overflow=False, after_backward=lambda: None):
    """Train the engine up to step `steps` and return the gradient norms."""
    norms = []
    for step in range(engine.global_steps, steps):
        for part in range(ACCUMULATION):
            loss = loss_of(engine, step, part)
            is_last = dist.get_rank() == dist.get_world_size() - 1
            engine.backward(loss * 1e6 if overflow and is_last and (step, part) == (1, 0) else loss)
            if part == ACCUMULATION - 1:
                after_backward()
            engine.step()
        if not (overflow and step == 1):
            norms.append(float(engine.get_global_grad_norm() or 0))
    return torch.tensor(norms)


def train(
    stage, steps=4, init=False, frozen=False, unused=False, adam=False, overflow=False, **options
):
    """Train with DeepSpeed, starting from different initial weights on each worker."""
    torch.manual_seed(dist.get_rank())
    config = config_for(stage, **options)
    with Init(config_dict_or_path=config) if init else nullcontext():
        net = network()
    net[: 2 * frozen].requires_grad_(False)
    if unused:
        net[2].unused = nn.Parameter(torch.ones(7))
    engine = engine_for(net, config, adam=adam)
    first = weights_of(net)
    norms = run_steps(engine, steps, overflow=overflow)
    assert engine.skipped_steps == overflow, f"{engine.skipped_steps} steps were skipped"
    counts = [engine.train_batch_size(), engine.global_samples, engine.dp_world_size]
    found = {"weights": (last := weights_of(net)), "change": last - first, "norms": norms / 10}
    return found | {"counts": torch.tensor(counts)}


def pads():
    """Train with garbage in the partitions' padding, which DeepSpeed 0.17 leaves uninitialized."""
    torch.manual_seed(0)
    net = network()
    net[0].requires_grad_(False)
    engine = engine_for(net, config_for(3))
    for one in net[0].parameters():
        length = len(one.ds_tensor)
        one.ds_tensor[one.ds_numel - one.ds_process_group.rank() * length :] = dist.get_rank()
    run_steps(engine, 3)
    return {"weights": weights_of(net)}


def reads(stage, resumed=False, sets=False, **options):
    """Train while reading the gradients before each step, and optionally overwriting some."""
    torch.manual_seed(0)
    engine, read = engine_for(net := network(), config_for(stage, **options)), []
    if resumed:
        run_steps(engine, 1)
        engine.save_checkpoint("read")
        engine = engine_for(net := network(), config_for(stage, **options))
        engine.load_checkpoint("read")

    def note():
        read.extend(safe_get_full_grad(one).cpu().flatten().clone() for one in net.parameters())
        for one in (net[0].weight, net[2].bias) * sets:
            # Stage 3 expects a gradient with the padding of its partitions.
            half = safe_get_full_grad(one) / 2
            safe_set_full_grad(one, nn.functional.pad(half.flatten(), (0, 8)))

    norms = run_steps(engine, 2, after_backward=note)
    return {"weights": weights_of(net), "gradients": torch.cat(read) / 10, "norms": norms / 10}


def own_loader(stage):
    """Train with the data loader, optimizer and scheduler that DeepSpeed builds from its config."""
    torch.manual_seed(0)
    config = config_for(stage) | {"train_batch_size": 8 * dist.get_world_size()}
    del config["gradient_accumulation_steps"]
    config["optimizer"] = {"type": "AdamW", "params": {"torch_adam": True, "eps": 1e-4}}
    config["scheduler"] = {"type": "WarmupDecayLR", "params": {"total_num_steps": 9}}
    config["scheduler"]["params"] |= {"warmup_max_lr": 0.01, "warmup_num_steps": 2}
    net, data = network(), torch.utils.data.TensorDataset(torch.randn(96, 11))
    engine, _, loader, _ = deepspeed.initialize(model=net, config=config, training_data=data)
    loader.num_local_io_workers = 0  # Each process would import DeepSpeed again.
    for (x,) in loader:
        engine.backward((engine(x := x.to(engine.device)) - x[:, :1]).square().mean())
        engine.step()
    return {"weights": weights_of(net), "steps": torch.tensor(engine.global_steps)}


def writes():
    """Modify frozen ZeRO-3 parameters from one rank at a time, without a DeepSpeed engine."""
    torch.manual_seed(rank := dist.get_rank())
    with Init(config_dict_or_path=config_for(3)):
        net = network().requires_grad_(False)
        found = {"built": weights_of(net)}
        net.apply(lambda layer: isinstance(layer, nn.Linear) and nn.init.normal_(layer.weight))
    found["applied"] = weights_of(net)
    for writer in range(dist.get_world_size()):
        with GatheredParameters(net[2].parameters(), modifier_rank=writer):
            if rank == writer:
                net[2].weight.data.uniform_()
        found[f"written by {writer}"] = weights_of(net)
    return found


def teacher():
    """Train alongside a teacher engine that has no optimizer and is initialized on rank 0 only."""
    torch.manual_seed(dist.get_rank())
    with Init(config_dict_or_path=config_for(3)):
        fixed = network()
    with GatheredParameters(fixed.parameters(), modifier_rank=0):
        if dist.get_rank() == 0:
            fixed[0].weight.data.normal_()
    fixed = deepspeed.initialize(model=fixed, config=config_for(3))[0]
    engine = engine_for(net := network(), config_for(3))
    for _ in range(3 * ACCUMULATION):
        x = torch.randn(4, 11).to(engine.device)
        with torch.no_grad():
            target = fixed(x)
        engine.backward((engine(x) - target).square().mean())
        engine.step()
    return {"weights": weights_of(net), "teacher": weights_of(fixed.module)}


def resumes(stage, steps, load="", save="", **options):
    torch.manual_seed(0)
    net = network()
    net[0].requires_grad_(False)
    engine = engine_for(net, config_for(stage, **options))
    if load:
        assert engine.load_checkpoint(load)[0] and engine.global_steps
    run_steps(engine, steps)
    found = {"weights": weights_of(net)}
    if save:
        written, engine_save = [], engine.checkpoint_engine.save
        engine.checkpoint_engine.save = lambda *a, **k: (written.append(1), engine_save(*a, **k))
        engine.save_checkpoint(save)
        writers = [None] * dist.get_world_size()
        dist.all_gather_object(writers, bool(written))
        if dist.get_rank() == 0:
            Path(save, "writers").write_text("".join("-w"[one] for one in writers))
    return found


def evaluates(stage, unserved=False, load="", **options):
    """Run only evaluation with a DeepSpeed config that specifies an optimizer."""
    torch.manual_seed(dist.get_rank())
    config = config_for(stage, **options) | {"optimizer": {"type": "SGD", "params": {"lr": 1}}}
    with Init(config_dict_or_path=config, enabled=stage == 3):
        net = network()
    config |= {"data_efficiency": {"enabled": True}} if unserved else {}
    engine = deepspeed.initialize(model=net, config=config)[0]
    if load:
        assert engine.load_checkpoint(load, load_module_only=True)[0]
    with torch.no_grad():
        return {"result": engine(torch.ones(4, 11, device=engine.device)).cpu()}


def is_on_second_host():
    return 2 * dist.get_rank() >= dist.get_world_size()


def drifts(stage, after=0):
    """Train with different learning rates on the two hosts, after some steps with the same rate."""
    engine = engine_for(network(), config_for(stage))
    run_steps(engine, after)
    for group in engine.optimizer.param_groups:
        group["lr"] /= 1 + 9 * is_on_second_host()
    run_steps(engine, 12)


def rounds_randomly(stage, **options):
    """Disturb one update on the second host, and return weights that must be equal again."""
    engine = engine_for(network(), config_for(stage, **options), adam=True)

    def disturb(optimizer, *_):
        for group in optimizer.param_groups:
            for master in group["params"]:
                master.data += 0.5 * is_on_second_host()

    run_steps(engine, 2)
    with engine.basic_optimizer.register_step_post_hook(disturb):
        run_steps(engine, 3)
    run_steps(engine, 8)
    return {"weights": weights_of(engine.module)}


def lacks_memory():
    engine_for(network(), config_for(3))
    torch.empty(1 << 60, dtype=torch.uint8)


def is_freed(stage):
    """Report whether a destroyed DeepSpeed engine and its optimizer are garbage collected."""
    run_steps(engine := engine_for(network(), config_for(stage)), 2)
    references = weakref.ref(engine), weakref.ref(engine.optimizer)
    engine.destroy()
    del engine
    gc.collect()
    return {"alive": torch.tensor([reference() is not None for reference in references]).float()}


def waits(stage):
    """Count the device synchronizations per package in two late steps on the CUDA emulator.

    DeepSpeed's own number depends on the size of a partition, and on how late the device is.
    """
    import cuda_stand_in

    run_steps(engine := engine_for(network(), config_for(stage)), 7)
    counts, seen = {"arignote": 0, "deepspeed": 0}, cuda_stand_in.counts().waits

    def note(frame, event, _):
        nonlocal seen
        before, seen = seen, cuda_stand_in.counts().waits
        if seen > before:
            callers = walk_stack(frame.f_back if event == "call" else frame)
            names = (one.f_globals["__name__"].partition(".")[0] for one, _ in callers)
            if package := next((name for name in names if name in counts), None):
                counts[package] += seen - before

    sys.setprofile(note)
    run_steps(engine, 9)
    sys.setprofile(None)
    most = torch.tensor([*counts.values()], device=engine.device)
    dist.all_reduce(most, dist.ReduceOp.MAX)
    return dict(zip(counts, most.cpu(), strict=True))


def parsed(case):
    name, *words = case.split(",")
    pairs = (word.partition("=")[::2] for word in words)
    return name, {key: int(text) if text.isdigit() else text or True for key, text in pairs}


def main(functions):
    start()
    found = {}
    for case in sys.argv[2:]:
        name, options = parsed(case)
        found[case] = own = functions[name](**options)
        everyone = [None] * dist.get_world_size()
        dist.all_gather_object(everyone, {key: value.tolist() for key, value in own.items()})
        assert all(one == everyone[0] for one in everyone), f"the workers differ after {case}"
    if os.environ["RANK"] == "0":
        torch.save(found, f"{sys.argv[1]}.pt")


if __name__ == "__main__":
    main(globals())
