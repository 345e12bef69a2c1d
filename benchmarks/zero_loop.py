"""Fine-tune distilgpt2 with DeepSpeed's engine; `zero.py` launches it on emulated hosts.

    zero_loop.py MODEL TEXT {full,doubled,lora} STEPS [MBIT FAST_STEPS] [OPTIONS]

`full` trains all weights under ZeRO-2, and `lora` trains adapters under ZeRO-3. `doubled` is `full`
with twice the gradient accumulation, which gives one machine the global batch of two. All jobs use
fp32 and AdamW. Worker 0 prints one line of JSON. After FAST_STEPS, the link slows down to MBIT, so
that loading the model does not lengthen the measurement.
"""

from __future__ import annotations

import argparse
import json
import logging
import re
import resource
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import deepspeed
import psutil
import torch
import torch.distributed as dist
import transformers
from transformers.integrations import HfDeepSpeedConfig

TOKENS = 64
TIMED_STEPS = 5
"""A run with no more steps than this is only timed."""


def engine_for(folder: str, job: str, rows: int, accumulation: int) -> Any:
    """Load the model as the Trainer would, and return its engine."""
    config = {
        "train_micro_batch_size_per_gpu": rows,
        "gradient_accumulation_steps": accumulation * (2 if job == "doubled" else 1),
        "gradient_clipping": 1.0,
        "zero_optimization": {"stage": 3 if job == "lora" else 2, "reduce_bucket_size": 5e7},
    }
    active = HfDeepSpeedConfig(config)
    no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, **no_dropout)
    if active.is_zero3():
        import peft

        adapters = peft.LoraConfig(r=16, target_modules="all-linear", fan_in_fan_out=True)
        model = peft.get_peft_model(model, adapters)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-3 if job == "lora" else 1e-4, fused=True)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def slow_down(mbit: float) -> None:
    """Limit what this emulated host sends, with the burst and the queue of `scripts/netlab`."""
    assert re.fullmatch(r"h\d", socket.gethostname()), "this is no emulated host"
    rate = mbit * 1e6 / 8
    burst = min(max(rate / 500, 72_000), 2**18)
    shape = f"tbf rate {mbit}mbit burst {burst:.0f} limit {rate / 20 + 2**18:.0f}"
    subprocess.run(["tc", "qdisc", "replace", "dev", "eth0", "root", *shape.split()], check=True)


def parse_arguments() -> argparse.Namespace:
    """Return the command-line arguments."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "model", "text", "job":
        parser.add_argument(name)
    parser.add_argument("steps", type=int)
    parser.add_argument("mbit", type=float, nargs="?")
    parser.add_argument("fast_steps", type=int, nargs="?")
    parser.add_argument("--rows", type=int, default=2, help="sequences in a worker's batch")
    parser.add_argument("--accumulation", type=int, default=2)
    parser.add_argument("--validation-rows", type=int, default=16)
    parser.add_argument("--seed", type=int, default=0)
    return parser.parse_args()


def main(options: argparse.Namespace) -> None:
    """Train, and print the times and bytes of the steps, the memory, and a validation loss."""
    deepspeed.ops.__compatible_ops__.clear()  # Its shared memory would join the emulated hosts.
    deepspeed.utils.logger.setLevel(logging.ERROR)
    deepspeed.init_distributed("gloo")
    torch.manual_seed(options.seed)
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    text = Path(options.text).read_text()[:200_000]
    rows = torch.tensor(tokenizer(text, verbose=False).input_ids).unfold(0, TOKENS, TOKENS)
    validation, training = rows[torch.randperm(len(rows))].tensor_split([options.validation_rows])
    own = iter(training.split(options.rows)[dist.get_rank() :: dist.get_world_size()])
    engine = engine_for(options.model, options.job, options.rows, options.accumulation)
    trained = (getattr(p, "ds_numel", p.numel()) for p in engine.parameters() if p.requires_grad)
    found: dict[str, Any] = {"trained_bytes": 4 * sum(trained), "times": [], "bytes": []}
    for step in range(options.steps):
        if step == options.fast_steps:
            slow_down(options.mbit)
        for _ in range(engine.gradient_accumulation_steps()):
            batch = next(own)
            engine.backward(engine(input_ids=batch, labels=batch).loss)
            engine.step()
        found["times"].append(time.time())
        found["bytes"].append(psutil.net_io_counters(pernic=True)["eth0"].bytes_sent)
    found["peak_bytes"] = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    if options.steps > TIMED_STEPS:
        engine.eval()
        with torch.no_grad():
            found["loss"] = engine(input_ids=validation, labels=validation).loss.item()
    if dist.get_rank() == 0:
        sys.stdout.write(f"{json.dumps(found)}\n")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(parse_arguments())
