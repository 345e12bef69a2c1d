"""Train Qwen2.5-1.5B in the Hugging Face Trainer, from a script that does not import Arignote."""

from __future__ import annotations

from typing import Any

import torch
import transformers
from timing import DEVICE, HAS_GPU, Stopwatch, job, rank, register_peer

SIZES = {"hidden_size": 1536, "intermediate_size": 8960, "num_hidden_layers": 28}
TINY_SIZES = {"hidden_size": 48, "intermediate_size": 96, "num_hidden_layers": 1}
VOCABULARY = 4000 if job.is_tiny else 151_936


class TimedTrainer(transformers.Trainer):
    """A Trainer that communicates as the job's method says, and times its steps."""

    stopwatch: Stopwatch | None = None

    def training_step(self, model: Any, *arguments: Any, **named: Any) -> torch.Tensor:
        if self.stopwatch is None:
            register_peer(model)
            self.stopwatch = Stopwatch()
            self.add_callback(StepEnds(self.stopwatch))
        if job.method == "none":
            model = model.module
        return super().training_step(model, *arguments, **named)


class StepEnds(transformers.TrainerCallback):
    """Reports the end of each optimizer step, and of the training, to the stopwatch."""

    def __init__(self, stopwatch: Stopwatch) -> None:
        self._stopwatch = stopwatch

    def on_step_end(self, *arguments: Any, **named: Any) -> None:
        self._stopwatch.end_step()

    def on_train_end(self, *arguments: Any, **named: Any) -> None:
        self._stopwatch.report()


def build_model() -> Any:
    """Return the model with random weights, and with LoRA adapters if the task has them."""
    config = transformers.Qwen2Config(
        **(TINY_SIZES if job.is_tiny else SIZES),
        num_attention_heads=12,
        num_key_value_heads=2,
        vocab_size=VOCABULARY,
        tie_word_embeddings=True,
        use_cache=False,
    )
    torch.manual_seed(job.seed)
    with DEVICE:
        dtype = torch.bfloat16 if HAS_GPU else torch.float32
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype)
    if job.task != "qwen-lora":
        return model
    import peft

    lora = peft.LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
    return peft.get_peft_model(model, lora)


def main() -> None:
    """Train for the job's steps, and print the results."""
    settings = transformers.TrainingArguments(
        "out",
        max_steps=job.warm + job.steps,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=1 if job.task == "qwen-lora" else 2,
        learning_rate=1e-4,
        bf16=HAS_GPU,
        use_cpu=not HAS_GPU,
        logging_steps=10,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
        ddp_backend=job.backend or None if HAS_GPU else "gloo" if job.rate else None,
        ddp_find_unused_parameters=False,
        # ddp.py says why PowerSGD needs a single bucket over gloo.
        ddp_bucket_cap_mb=1 << 20 if "powersgd" in job.method and job.backend == "gloo" else None,
    )
    model = build_model()
    length = 8 if job.is_tiny or (job.is_light and rank() > 0) else 1024
    # As in real text, the frequency of a token falls with its rank.
    rows = ((VOCABULARY - 1) ** torch.rand(1024, length)).long()
    data = [{"input_ids": row, "labels": row} for row in rows]
    TimedTrainer(model, settings, train_dataset=data).train()


if __name__ == "__main__":
    main()
