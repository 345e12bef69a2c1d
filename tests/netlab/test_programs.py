"""Published programs train on two hosts with the command of their own README behind ours.

`make test-programs` installs them, and names the folder of their environments in TESTS_PROGRAMS.
"""

import json
import os
import shutil
from pathlib import Path

import pytest

ENVIRONMENTS = os.environ.get("TESTS_PROGRAMS")
SUPPORT = Path(__file__).parents[1] / "support/programs"
pytestmark = [
    *(pytest.mark.slow, pytest.mark.cold, pytest.mark.timeout(600)),
    pytest.mark.skipif(not ENVIRONMENTS, reason="`make test-programs` installs the programs"),
]
OFFLINE = "HF_HUB_OFFLINE=1 WANDB_MODE=disabled AXOLOTL_DO_NOT_TRACK=1 YOLO_OFFLINE=true"
TRL = (
    "trl sft --model_name_or_path model --dataset_name texts --output_dir out "
    "--per_device_train_batch_size 1 --num_train_epochs 1 --bf16 false"
)
COMMANDS = {
    "trl": TRL,
    "trl-torchrun": f"{TRL} --nproc_per_node 8",
    "llamafactory": "llamafactory-cli train llamafactory.yaml",
    "llamafactory-torchrun": "env FORCE_TORCHRUN=1 NPROC_PER_NODE=8 "
    "llamafactory-cli train llamafactory.yaml",
    "torchtune": "tune run --nproc_per_node 2 full_finetune_distributed --config torchtune.yaml",
    "litgpt": "litgpt finetune model --data JSON --data.json_path data/samples.json "
    "--data.val_split_fraction 0.1 --out_dir out --train.epochs 1 --train.global_batch_size 2 "
    "--train.lr_warmup_steps 1 --precision 32-true",
    "hydra": "python app.py trainer.max_epochs=1",
}
YOLO = "yolo classify train data=images model=yolo11n-cls.yaml epochs=1 imgsz=32 device=cpu"


def run(lab, program, command, code=0):
    """Run a program's command in a folder that only the first host has; return the output."""
    commands = Path(ENVIRONMENTS, program, "bin").absolute()
    shutil.copytree(SUPPORT / "job", lab.project, dirs_exist_ok=True)
    lab(
        f"""export {OFFLINE}; unset PYTHONPATH
        {commands}/python {SUPPORT}/prepare.py {program} || exit
        export PYTHONPATH={SUPPORT}/probe
        note run {commands}/arignote run --hosts localhost,b --rule auto {command}"""
    )
    return lab.log("run", code)


@pytest.mark.parametrize("name", COMMANDS)
def test_the_workers_get_different_samples_and_end_with_one_model(lab, name):
    output = run(lab, name.partition("-")[0], COMMANDS[name])
    here, there = (json.loads((lab.project / f"probe-{n}.json").read_text()) for n in range(2))
    assert here["samples"] and len(here["samples"]) == len(there["samples"])
    assert not set(here["samples"]) & set(there["samples"])
    assert len(set(here["weights"])) > 2, "the weights have not changed"
    # On a busy machine, auto may hand over to trickle, under which the weights differ.
    steps = 3 if "to trickle" in output else None
    assert here["weights"][:steps] == there["weights"][:steps], output
    assert "Traceback" not in output
    saved = (one for one in lab.project.glob("out*/**/*") if one.is_file())
    assert any(one.suffix in (".safetensors", ".pth", ".ckpt") for one in saved)


def test_ultralytics_fails_and_does_not_train_alone(lab):
    """It only creates a process group if `device=` lists several GPUs of its own host."""
    assert "process group has not been initialized" in run(lab, "ultralytics", YOLO, code=1)


def test_axolotl_starts_in_place_and_then_needs_a_gpu(lab):
    output = run(lab, "axolotl", "axolotl train axolotl.yaml", code=1)
    assert "the run has 2 workers" in output and "Found no NVIDIA driver" in output
