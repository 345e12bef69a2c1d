"""Run the Trainer with FSDP2 and LoRA on one of two hosts: `lora_trainer.py HOST first [resumed]`.

The first run trains for six steps and saves after three, and the second resumes from there. Both
run once per checkpoint type and write their final adapters to KIND/RUN.pt.
"""

import os
import runpy
import sys
import time
from pathlib import Path

import peft
import torch
import torch.distributed as dist
from accelerate.state import AcceleratorState
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

runpy.run_path(str(Path(__file__).parents[3] / "examples/fsdp_on_cpus.py"))


def train(kind, run):
    torch.manual_seed(0)
    sizes = {"vocab_size": 31, "hidden_size": 16, "intermediate_size": 24}
    config = LlamaConfig(**sizes, num_hidden_layers=2, num_attention_heads=2)
    lora = peft.LoraConfig(r=3, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    model = peft.get_peft_model(LlamaForCausalLM(config), lora)
    rows = (torch.randint(31, (128, 1)) + torch.arange(8)) % 31
    samples = [{"input_ids": row, "labels": row} for row in rows]
    settings = TrainingArguments(
        f"{kind}/{run}",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        max_steps=6,
        save_steps=3,
        logging_steps=2,
        eval_strategy="steps",
        eval_steps=4,
        learning_rate=0.01,
        adam_epsilon=1e-4,
        fsdp=True,
        fsdp_config={"version": 2, "state_dict_type": f"{kind}_STATE_DICT"},
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    trainer = Trainer(model, settings, train_dataset=samples, eval_dataset=samples[:8])
    passes = []
    model.register_forward_hook(lambda module, *_: passes.append(module.training))
    trainer.train(f"{kind}/first/checkpoint-3" if run == "resumed" else None)
    assert sum(passes) == (6 if run == "resumed" else 12), passes
    trainer.save_model()
    adapters = {name: one for name, one in model.state_dict().items() if "lora" in name}
    adapters = {name: one.full_tensor() for name, one in adapters.items()}
    if dist.get_rank() == 0:
        torch.save(adapters, f"{kind}/{run}.pt")


def work(local_rank, host, run):
    rank = 2 * host + local_rank
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(local_rank))
    os.environ.update(WORLD_SIZE="4", LOCAL_WORLD_SIZE="2")
    # Like NCCL, a backend of another name is not forwarded: it stays within the hosts, and
    # Arignote's backend takes its place between them.
    dist.Backend.register_backend("like_nccl", dist.ProcessGroupGloo, devices=["cpu"])
    dist.init_process_group("like_nccl")
    print(f"the backend is {dist.get_backend()}\n", end="", flush=True)
    for kind in ("FULL", "SHARDED"):
        AcceleratorState._reset_state()
        train(kind, run)
    dist.barrier()
    dist.destroy_process_group()


def main(host, *runs):
    """Fork new workers for each run, because the imports take longer than all the rest."""
    for run in runs:
        workers = []
        for local_rank in range(2):
            if not (pid := os.fork()):
                return work(local_rank, int(host), run)
            workers.append(pid)
        if any(os.waitpid(pid, 0)[1] for pid in workers):
            sys.exit("a worker has failed")
        # The next workers must not meet in the store of these.
        Path(f"{run}-ended-{host}").touch()
        while len(list(Path().glob(f"{run}-ended-*"))) < 2:
            time.sleep(0.1)
    return None


main(*sys.argv[1:])
