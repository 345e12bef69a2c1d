"""Check the Trainer's logged losses against its checkpoints: `evaluating_trainer.py KIND`."""

import os
import runpy
import sys
from pathlib import Path

import torch

KIND = sys.argv[1]
options = {"use_cpu": True}
if KIND == "fsdp":
    runpy.run_path(str(Path(__file__).parents[3] / "examples/fsdp_on_cpus.py"))
    config = {"version": 2, "state_dict_type": "FULL_STATE_DICT"}
    options |= {"fsdp": True, "fsdp_config": config}
elif KIND == "zero":
    # On CPUs, the Trainer only uses DeepSpeed if Accelerate is not told to use the CPU.
    os.environ.update(ACCELERATE_USE_CPU="false", ACCELERATE_TORCH_DEVICE="cpu")
    sys.path.append(str(Path(__file__).with_name("zero")))
    import accelerate
    import loops

    backend = "gloo", accelerate.DistributedType.MULTI_CPU
    accelerate.PartialState._prepare_backend = lambda *_: backend
    loops.start()
    config = loops.config_for(3) | {"gradient_accumulation_steps": 1}
    options = {"deepspeed": config, "optim": "adamw_torch", "dataloader_pin_memory": False}


class Model(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Embedding(64, 30), torch.nn.Linear(30, 64))

    def forward(self, tokens, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(tokens), labels)}


def main():
    from safetensors.torch import load_file
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=4,
        max_grad_norm=0.3,
        max_steps=24,
        learning_rate=0.03,
        eval_strategy="steps",
        eval_steps=8,
        save_steps=8,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    torch.manual_seed(0)
    tokens = torch.arange(64)
    labels = (5 * tokens + 1) % 64
    data = [{"tokens": one, "labels": label} for one, label in zip(tokens, labels, strict=True)]
    trainer = Trainer(Model(), arguments, train_dataset=data, eval_dataset=data)
    trainer.train()
    logged = [entry for entry in trainer.state.log_history if "eval_loss" in entry]
    assert len(logged) == 3
    for entry in logged if arguments.process_index == 0 else ():
        saved = Model()
        saved.load_state_dict(load_file(f"out/checkpoint-{entry['step']}/model.safetensors"))
        loss = saved(tokens, labels)["loss"].item()
        assert abs(entry["eval_loss"] / loss - 1) < 1e-5, (entry, loss)


main()
