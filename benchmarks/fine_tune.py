"""Fine-tune distilgpt2 with the Hugging Face Trainer. `same_job.py` launches this script.

    python fine_tune.py MODEL TEXT ACCUMULATION STEPS [fp16-hook | CONTROLLER]

The batches are those of the recipe in TRL's sft.py: 2 rows, accumulated 8 times on one machine.
Each worker prints what its steps have cost, as one line of JSON. With the id of a controlling
process, it waits for that one's signal after every fourth step.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
import time
from pathlib import Path

BEGUN = time.time()
# All threads must block the signal, so this comes before the imports that start some.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])

import torch  # noqa: E402
import transformers  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import (  # noqa: E402
    fp16_compress_hook,
)

BATCH, TOKENS, LEARNING_RATE = 2, 64, 1e-4
ROWS, HELD_OUT = 960, 32
"""The training rows, which are enough for 60 steps, and the rows that give the final loss."""
TURN_STEPS = 4


class Clock(transformers.TrainerCallback):
    """Records wall-clock and CPU time at the start of each step and around its optimizer update."""

    def __init__(self, controller: int) -> None:
        self.controller = controller
        self.readings: list[list[float]] = []

    def read(self, *_: object, **__: object) -> None:
        """Record the wall-clock time, this thread's user and system time, and total CPU time."""
        own = resource.getrusage(resource.RUSAGE_THREAD)
        self.readings.append([time.time(), own.ru_utime, own.ru_stime, time.process_time()])

    on_train_begin = on_pre_optimizer_step = on_optimizer_step = read

    def on_step_end(self, _, state, *__, **___) -> None:
        """Pause every few steps so that the other job can run, then start timing the next step."""
        if self.controller and state.global_step % TURN_STEPS == 0:
            os.kill(self.controller, signal.SIGRTMIN)
            signal.sigwait([signal.SIGRTMIN])
        self.read()


class Hooked(transformers.Trainer):
    """A Trainer that registers PyTorch's fp16 gradient compression hook."""

    has_hook = False

    def training_step(self, model, *arguments, **options):
        """Register the fp16 hook on the first call, then run the training step."""
        if not self.has_hook:
            self.has_hook = True
            model.register_comm_hook(None, fp16_compress_hook)
        return super().training_step(model, *arguments, **options)


def main(folder: str, text: str, accumulation: str, steps: str, mode: str = "") -> None:
    """Train, and then validate on worker 0."""
    torch.set_num_threads(1)
    # Subnormal numbers slow the later backward passes, and each run differently.
    torch.set_flush_denormal(True)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokens = tokenizer(Path(text).read_text()[:240_000], verbose=False).input_ids
    rows = torch.tensor(tokens).unfold(0, TOKENS, TOKENS)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    held_out, rows = rows[:HELD_OUT], rows[HELD_OUT : HELD_OUT + ROWS]
    no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, **no_dropout)
    settings = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=int(accumulation),
        max_steps=int(steps),
        learning_rate=LEARNING_RATE,
        save_strategy="no",
        logging_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    clock = Clock(int(mode) if mode.isdigit() else 0)
    samples = [{"input_ids": row, "labels": row} for row in rows]
    kind = Hooked if mode == "fp16-hook" else transformers.Trainer
    kind(model, settings, train_dataset=samples, callbacks=[clock]).train()
    result = {"rank": settings.process_index, "begun": BEGUN, "readings": clock.readings}
    if settings.process_index == 0 and not clock.controller:
        with torch.no_grad():
            losses = [model.eval()(input_ids=part, labels=part).loss for part in held_out.split(8)]
        result["loss"] = float(torch.stack(losses).mean())
    os.write(2, f"\nRESULT {json.dumps(result)}\n".encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
