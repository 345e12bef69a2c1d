"""The Hugging Face Trainer with ZeRO-2 and DeepSpeedCPUAdam switches to trickle over ssh."""

import json
import shlex
import sys
from importlib.util import find_spec

import pytest
import supplied_timings
import torch
from deepspeed_runs import NEEDS_DEEPSPEED, NEWEST
from ssh_lab import ARIGNOTE

pytestmark = [
    *NEEDS_DEEPSPEED,
    *(pytest.mark.slow, pytest.mark.cold),
    pytest.mark.skipif(not find_spec("transformers"), reason="needs transformers"),
]
SCRIPT = f"""
import json, os, sys
sys.path.append({str(NEWEST)!r})
os.environ["PATH"] += ":{NEWEST}/bin"
# On CPUs, the Trainer only uses DeepSpeed if Accelerate is not told to use the CPU.
os.environ.update(DS_ACCELERATOR="cpu", ACCELERATE_USE_CPU="false", TORCHDYNAMO_DISABLE="1")
os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
import accelerate, deepspeed, torch, transformers
# Accelerate would then find no backend for CPUs, and count only one worker.
accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_CPU)
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False

# auto does not time steps right after a checkpoint's download, and this run would be over by then.
from arignote.base import file_traffic
file_traffic._QUIET_SECONDS = 0

class Model(torch.nn.Sequential):
    def forward(self, tokens, labels):
        return {{"loss": torch.nn.functional.cross_entropy(super().forward(tokens), labels)}}

config = {{
    "train_micro_batch_size_per_gpu": "auto",
    "optimizer": {{"type": "AdamW", "params": {{"lr": "auto", "weight_decay": "auto"}}}},
    "zero_optimization": {{
        "stage": 2, "offload_optimizer": {{"device": "cpu", "pin_memory": False}},
        "reduce_bucket_size": 100000, "allgather_bucket_size": 100000,
    }},
}}
arguments = transformers.TrainingArguments(
    "out", deepspeed=config, max_steps=40, learning_rate=0.005,
    weight_decay=0.1, eval_strategy="steps", eval_steps=20, save_steps=20, report_to=[],
    disable_tqdm=True, dataloader_pin_memory=False,
)
torch.manual_seed(0)
model = Model(torch.nn.Embedding(64, 100), torch.nn.Linear(100, 300), torch.nn.Linear(300, 64))
data = [{{"tokens": n, "labels": (5 * n + 1) % 64}} for n in range(64)]
trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data)
trainer.train(resume_from_checkpoint=sys.argv[2] if sys.argv[2:] else None)

from arignote.session.process import process
engine, (trickling,) = trainer.model_wrapped, process().rules_without_session
found = {{
    "optimizer": type(engine.basic_optimizer).__name__,
    "steps": engine.global_steps,
    "local_steps": trickling.rule.steps,
    "keeps_copies": trickling.rule._weights._origins.keeps_copies,
    "counts_together": arguments.average_tokens_across_devices,
    "loss": trainer.evaluate()["eval_loss"],
}}
torch.save(model.state_dict(), f"{{sys.argv[1]}}-{{os.environ['RANK']}}.pt")
if trainer.is_world_process_zero():
    print("FOUND", json.dumps(found))
"""


def test_the_trainer_switches_evaluates_saves_and_resumes(lab):
    lab.installed.append(NEWEST)
    lab.netlab.environment[supplied_timings.STEP_VARIABLE] = "0.01"
    command = f"{ARIGNOTE} run --hosts localhost,b --rule auto train.py"
    python = f"env PYTHONPATH={NEWEST} DS_ACCELERATOR=cpu {shlex.quote(sys.executable)}"
    lines = f"""note first {command} first
        rm -r out/checkpoint-40
        note resumed {command} resumed out/checkpoint-20
        note whole {python} out/checkpoint-40/zero_to_fp32.py out/checkpoint-40 whole"""
    lab(lines, SCRIPT, rate="8mbit", has_compiler=True, timeout=900)
    for name, steps in (("first", 40), ("resumed", 20)):
        output = lab.log(name)
        assert "switching DeepSpeed(Model) to trickle" in output and "eval_loss" in output
        found = json.loads(output.partition("FOUND ")[2].splitlines()[0])
        assert (found["optimizer"], found["steps"]) == ("DeepSpeedCPUAdam", 40)
        assert steps - 8 <= found["local_steps"] < steps
        assert not found["keeps_copies"] and not found["counts_together"]
        assert found["loss"] < 0.2, "the loss starts at log(64) = 4.2"
    lab.log("whole")
    whole = torch.load(lab.project / "whole/pytorch_model.bin")
    here, there = (torch.load(lab.project / f"resumed-{rank}.pt") for rank in range(2))
    assert all(torch.equal(whole[name], weight) for name, weight in here.items())
    assert torch.equal(here["1.weight"], there["1.weight"]), "the evaluation averages the weights"
