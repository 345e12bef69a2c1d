"""Fine-tune distilgpt2 with the Trainer; `fsdp.py` launches it on emulated hosts.

    fsdp_trainer.py MODEL TEXT {fsdp,hybrid,ddp} STEPS

A worker has one row of 32 tokens in a step. The schedule always has 100 steps.
Worker 0 prints one line of JSON.
"""

from __future__ import annotations

import json
import re
import runpy
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed as dist
import transformers
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

runpy.run_path(str(Path(__file__).parents[1] / "examples/fsdp_on_cpus.py"))

TOKENS = 32
ALL_STEPS = 100


class Meter(transformers.TrainerCallback):
    """Records the time, the bytes sent and the peak memory after each step."""

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self.found: dict[str, Any] = {"times": [], "bytes": []}

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        """Reset the peak memory counter, so that model loading is not counted."""
        Path("/proc/self/clear_refs").write_text("5")

    def on_step_end(self, _settings: Any, state: Any, control: Any, **_: Any) -> None:
        """Record this step's measurements, and stop training after the requested steps."""
        self.found["times"].append(time.time())
        self.found["bytes"].append(psutil.net_io_counters(pernic=True)["eth0"].bytes_sent)
        status = Path("/proc/self/status").read_text()
        self.found["peak"] = 1024 * int(re.findall(r"VmHWM:\s+(\d+)", status)[0])
        control.should_training_stop |= state.global_step >= self._steps


def shard_within_hosts() -> None:
    """Give Accelerate's calls of `fully_shard` a mesh for hybrid sharding on two hosts."""
    shape = 2, dist.get_world_size() // 2
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    original = fsdp.fully_shard
    fsdp.fully_shard = lambda module, **options: original(module, **options | {"mesh": mesh})


def main(folder: str, text: str, wrapper: str, steps: str) -> None:
    """Train the model and print the measurements as JSON."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokens = torch.tensor(tokenizer(Path(text).read_text()[:400_000], verbose=False).input_ids)
    rows = tokens.unfold(0, TOKENS, TOKENS)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, **no_dropout)
    is_sharded = wrapper in ("fsdp", "hybrid")
    meter = Meter(int(steps))
    with tempfile.TemporaryDirectory() as out:
        settings = transformers.TrainingArguments(
            out,
            per_device_train_batch_size=1,
            max_steps=ALL_STEPS,
            learning_rate=1e-4,
            warmup_steps=5,
            train_sampling_strategy="sequential",
            use_cpu=True,
            ddp_broadcast_buffers=False,
            save_strategy="no",
            logging_strategy="no",
            disable_tqdm=True,
            report_to=[],
            **({"fsdp": True, "fsdp_config": {"version": 2}} if is_sharded else {}),
        )
        if wrapper == "hybrid":
            shard_within_hosts()
        samples = [{"input_ids": row, "labels": row} for row in rows]
        transformers.Trainer(model, settings, train_dataset=samples, callbacks=[meter]).train()
    assert isinstance(model, fsdp.FSDPModule) == is_sharded
    if settings.process_index == 0:
        sys.stdout.write(f"{json.dumps(meter.found)}\n")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
