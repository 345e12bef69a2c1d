"""Published programs train on two hosts, with their own command for one GPU behind ours.

Each host has a compiler, and one device of the stand-in for CUDA. `make test-programs` installs the
programs, and names the folder of their environments in TESTS_PROGRAMS.
"""

import json
import os
import re
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest
import supplied_timings
import torch
from safetensors.torch import load_file

ENVIRONMENTS = os.environ.get("TESTS_PROGRAMS")
SUPPORT = Path(__file__).parents[1] / "support/programs"

pytestmark = [
    *(pytest.mark.slow, pytest.mark.cold, pytest.mark.timeout(900)),
    pytest.mark.skipif(not ENVIRONMENTS, reason="`make test-programs` installs the programs"),
]
OFFLINE = (
    "HF_HUB_OFFLINE=1 USE_HUB_KERNELS=NO WANDB_MODE=disabled AXOLOTL_DO_NOT_TRACK=1 "
    "YOLO_OFFLINE=true"
)
STAND_IN = "PYTORCH_STAND_IN_INTERFACE=eth0 PYTORCH_STAND_IN_TRITON=1"
NEWS = (
    "copied ",
    "starting ",
    "quantizing gradients ",
    "quantizing the gradients of ",
    "sending gradients uncompressed",
    "sending the gradients of ",
    "keeping the current bit width ",
    "training ended with ",
    "the estimated speedup on 2 hosts ",
    "the global batch size is ",
    "Accelerate advances the learning rate scheduler ",
    "retrieved ",
)
"""How the lines begin that only say what the run does."""


class Case(NamedTuple):
    command: str
    saved: str
    """A pattern for the one result of the run."""
    dtype: str = "bfloat16"
    is_open: bool = True
    concerns: tuple[str, ...] = ()
    """How those warnings begin for which this program gives cause."""


TRL = (
    "trl sft --model_name_or_path model --dataset_name texts --output_dir out "
    "--per_device_train_batch_size 1 --max_steps 7"
)
LLAMAFACTORY = "env DISABLE_VERSION_CHECK=1 llamafactory-cli train llamafactory.yaml"
YOLO = "yolo train data=boxes.yaml model=detector.yaml epochs=2 imgsz=64 batch=4 nbs=4 device=0"
# The stand-in has no expandable segments, which axolotl and LLaMA-Factory's OPTIM_TORCH turn on.
FIXED_SEGMENTS = " ".join(
    f"PYTORCH_{name}_CONF=expandable_segments:False" for name in ("ALLOC", "CUDA_ALLOC")
)
ADAPTER = "out/adapter_model.safetensors"
CASES = {
    "trl": Case(TRL, "out/model.safetensors"),
    "llamafactory": Case(LLAMAFACTORY, ADAPTER),
    "axolotl": Case(f"env {FIXED_SEGMENTS} axolotl train axolotl.yaml", ADAPTER),
    "torchtune": Case(
        "tune run --nproc_per_node 1 full_finetune_distributed --config torchtune.yaml",
        "out/epoch_0/*.safetensors",
    ),
    "litgpt": Case(
        "litgpt finetune model --data JSON --data.json_path data/samples.json "
        "--data.val_split_fraction 0.1 --out_dir out --train.epochs 1 --train.global_batch_size 2 "
        "--train.lr_warmup_steps 1",
        "out/final/lit_model.pth",
    ),
    "hydra": Case("python app.py trainer.max_epochs=1", "outputs/**/*.ckpt", "float16"),
    "trl-torchrun": Case(f"{TRL} --nproc_per_node 8", "out/model.safetensors", is_open=False),
    "llamafactory-torchrun": Case(
        f"env FORCE_TORCHRUN=1 NPROC_PER_NODE=8 OPTIM_TORCH=0 {LLAMAFACTORY}",
        ADAPTER,
        is_open=False,
    ),
    "ultralytics": Case(YOLO, "runs/detect/train/weights/best.pt", "float16"),
    "sentence_transformers": Case(
        "python embed.py",
        "out/pairs-*",
        "float16",
        concerns=("output_dir contains a timestamp",),
    ),
    "diffusers": Case(
        "accelerate launch --mixed_precision fp16 lora.py",
        "out/pytorch_lora_weights.safetensors",
        "float16",
    ),
}


def run(
    lab,
    program,
    command,
    *,
    is_open=True,
    connect="auto",
    gpus=1,
    code=0,
    then="",
    has_probe=True,
    is_slow=False,
):
    """Run a program's command in a folder that only the first host has; return the output.

    Args:
        is_open: whether the hosts have no firewall, which would require a tunnel.
        then: further lines for the shell, in which `$OURS` is our command.
        is_slow: whether the network is so slow that auto switches to trickle.
    """
    lab.installed.append(Path(ENVIRONMENTS).absolute())
    commands = Path(ENVIRONMENTS, program, "bin").absolute()
    shutil.copytree(SUPPORT / "job", lab.project, dirs_exist_ok=True)
    prepare = "true" if program == "hydra" else f"{commands}/python {SUPPORT}/prepare.py {program}"
    stand_in = f"PYTORCH_STAND_IN_GPUS={gpus} {STAND_IN}"
    lab(
        f"""export {OFFLINE} ARIGNOTE_CONNECT={connect}; unset PYTHONPATH PYTEST_CURRENT_TEST
        {prepare} || exit
        export {stand_in} {supplied_timings.STEP_VARIABLE}={0.01 if is_slow else 2}
        export PYTHONPATH={f"{SUPPORT}/probe:" * has_probe}{supplied_timings.FOLDER}
        echo export {stand_in} >> $TOP/disk1/.bashrc
        {"for n in 0 1; do $ON h$n nft flush ruleset; done" if is_open else ""}
        OURS="{commands}/arignote run --hosts localhost,b --rule auto"
        note run $OURS {command}
        {then}""",
        has_compiler=True,
        rate="4mbit" if is_slow else "1gbit",
        timeout=1700 if then else 800,
    )
    return lab.log("run", code)


def check_lines(output, concerns=()):
    assert "Traceback" not in output, output
    ours = re.findall("arignote: .*", output)
    expected = tuple(f"arignote: {start}" for start in (*NEWS, *concerns))
    assert [line for line in ours if not line.startswith(expected)] == []


def check_training(lab, program, case):
    """Check that the workers train one model on different samples; return their records."""
    output = run(lab, program, case.command, is_open=case.is_open)
    here, there = (json.loads((lab.project / f"probe-{n}.json").read_text()) for n in range(2))
    for record in (here, there):
        assert f"torch.{case.dtype} on cuda:0" in record["precisions"]
        assert "nccl" in record["backend"]
    assert here["samples"] and len(here["samples"]) == len(there["samples"])
    assert not set(here["samples"]) & set(there["samples"])
    assert len(set(here["weights"])) > 2, "the weights have not changed"
    assert here["weights"] == there["weights"], output
    assert len(list(lab.project.glob(case.saved))) == 1
    check_lines(output, case.concerns)
    return here, there


@pytest.mark.parametrize("name", CASES)
def test_the_workers_get_different_samples_and_end_with_one_model(lab, name):
    check_training(lab, name.partition("-")[0], CASES[name])


def test_trl_trains_and_saves_qlora_adapters_on_a_4_bit_model(lab):
    # bitsandbytes would compile its PyTorch kernels, and the CUDA emulator has no torch.compile.
    command = (
        f"env TORCHDYNAMO_DISABLE=1 {TRL} --load_in_4bit --use_bnb_nested_quant --dtype bfloat16 "
        "--use_peft --lora_target_modules all-linear --learning_rate 2e-4"
    )
    records = check_training(lab, "trl", Case(command, ADAPTER))
    saved = load_file(lab.project / ADAPTER)
    layers = 2 * 7  # Each of the model's two blocks has seven linear layers.
    assert len(saved) == 2 * layers and all(matrix.any() for matrix in saved.values())
    for record in records:
        assert record["quantized"] == [{"type": "nf4", "bits": 4, "has_changed": False}] * layers
        assert sorted(record["adapters"]) == sorted(matrix.tolist() for matrix in saved.values())


STEPS = "--per_device_train_batch_size 1 --max_steps 4 --save_steps 2"
WITH_DEEPSPEED = {
    "trl-sft": f"trl sft --model_name_or_path model --dataset_name texts --output_dir out {STEPS} "
    "--deepspeed zero{stage}.json",
    "trl-dpo": f"trl dpo --model_name_or_path model --dataset_name pairs --output_dir out {STEPS} "
    "--deepspeed zero{stage}.json",
    "llamafactory": f"env FORCE_TORCHRUN=1 OPTIM_TORCH=0 {LLAMAFACTORY} max_steps=4 save_steps=2 "
    "deepspeed=zero{stage}.json",
    "axolotl": f"{CASES['axolotl'].command} --max-steps 4 --save-steps 2 "
    "--deepspeed zero{stage}.json",
}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("stage", [2, 3])
@pytest.mark.parametrize("name", WITH_DEEPSPEED)
def test_a_recipe_for_deepspeed_trains_saves_and_resumes(lab, name, stage):
    command = WITH_DEEPSPEED[name].format(stage=stage)
    spellings = {"llamafactory": "resume_from_checkpoint=", "axolotl": "--resume-from-checkpoint "}
    option = spellings.get(name, "--resume_from_checkpoint ")
    then = f"""mkdir first && mv probe-* first && rm -r $(find out -name checkpoint-4) || exit
        note resumed $OURS {command} {option}$(find out -name checkpoint-2)"""
    outputs = run(lab, name.partition("-")[0], command, then=then), lab.log("resumed", 0)
    # With ZeRO-3, the layers of axolotl that the probe sees use float32, even without Arignote.
    dtype = "float32" if (name, stage) == ("axolotl", 3) else "bfloat16"
    lengths = []
    for folder, output in zip((lab.project / "first", lab.project), outputs, strict=True):
        here, there = (json.loads((folder / f"probe-{n}.json").read_text()) for n in range(2))
        assert f"torch.{dtype} on cuda:0" in here["precisions"] and "nccl" in here["backend"]
        assert here["samples"] and not set(here["samples"]) & set(there["samples"])
        assert len(set(here["weights"])) > 1 and here["weights"] == there["weights"], output
        check_lines(output)
        lengths.append(len(here["weights"]))
    assert lengths[0] == 2 * lengths[1]
    for step in (2, 4):
        (saved,) = lab.project.glob(f"out/**/global_step{step}/*optim_states.pt")
        assert saved.name == "bf16_zero_pp_rank_0_mp_rank_00_optim_states.pt"


@pytest.mark.timeout(1800)
def test_trl_with_zero_3_switches_to_trickle_evaluates_saves_and_resumes(lab):
    command = (
        "trl sft --model_name_or_path model --dataset_name texts --output_dir out --max_steps 14 "
        "--per_device_train_batch_size 1 --save_steps 7 --eval_strategy steps --eval_steps 7 "
        "--dataset_test_split train --per_device_eval_batch_size 24 --deepspeed zero3.json"
    )
    python = Path(ENVIRONMENTS, "trl/bin/python").absolute()
    then = f"""mkdir first && mv probe-* first && rm -r out/checkpoint-14 || exit
        note resumed $OURS {command} --resume_from_checkpoint out/checkpoint-7
        note whole {python} out/checkpoint-14/zero_to_fp32.py out/checkpoint-14 whole"""
    outputs = run(lab, "trl", command, then=then, is_slow=True), lab.log("resumed")
    for folder, output in zip((lab.project / "first", lab.project), outputs, strict=True):
        assert "switching DeepSpeed(LlamaForCausalLM) to trickle" in output, output
        assert "eval_loss" in output and "Traceback" not in output, output
        here, there = (json.loads((folder / f"probe-{n}.json").read_text()) for n in range(2))
        assert here["weights"][0] == there["weights"][0]
        assert here["weights"][-1] != there["weights"][-1]
    lab.log("whole")
    whole = torch.load(lab.project / "whole/pytorch_model.bin")
    saved = load_file(lab.project / "out/model.safetensors")
    assert saved and all(torch.equal(whole[name].to(one.dtype), one) for name, one in saved.items())


def test_trl_with_zero_3_stays_on_qsgd_if_a_callback_keeps_a_moving_average(lab):
    output = run(lab, "trl", "deepspeed --no_local_rank sft_with_average.py", is_slow=True)
    assert "because the script modifies parameters inside GatheredParameters" in output, output
    here, there = (json.loads((lab.project / f"probe-{n}.json").read_text()) for n in range(2))
    assert len(set(here["weights"])) > 1 and here["weights"] == there["weights"]
    assert load_file(lab.project / "out/model.safetensors")


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("connect", ["auto", "direct"])
def test_the_deepspeed_of_trl_waits_for_its_streams(lab, connect):
    """Each stream is late, so a missing wait gives other weights than those of plain DeepSpeed."""
    cases = [f"train,stage={stage},steps=3" for stage in "0123"]
    cases += [f"train,stage={n},steps=3,dtype=fp16,overflow,overlap_comm" for n in "23"]
    cases += [f"train,stage={n},steps=3,dtype=fp16,overflow,offload" for n in "23"]
    cases += ["train,stage=3,steps=3,init,offload,parameters", "waits,stage=2", "waits,stage=3"]
    lab.project.mkdir(exist_ok=True)
    shutil.copy(SUPPORT.parent / "worker_checks/zero/loops.py", lab.project)
    late = "env PYTORCH_STAND_IN_DELAY_MS=0.2 deepspeed --no_local_rank loops.py"
    without_rule = "${OURS% --hosts *} --hosts localhost:2,b:2"
    then = f"note plain {without_rule} {late} plain {' '.join(cases)}"
    command = f"--rule qsgd:bits=32 {late} ours {' '.join(cases)}"
    run(lab, "trl", command, gpus=2, connect=connect, then=then, has_probe=False)
    lab.log("plain", 0)
    ours, plain = (torch.load(lab.project / f"{name}.pt") for name in ("ours", "plain"))
    for case in cases:
        if case.startswith("waits"):
            assert ours[case]["deepspeed"] and not (
                connect == "direct" and ours[case]["arignote"]
            ), case
        else:
            apart = (ours[case]["weights"] - plain[case]["weights"]).abs().max()
            assert apart <= (2e-3 if "fp16" in case else 1e-6), case


@pytest.mark.timeout(1800)
def test_the_deepspeed_of_trl_waits_for_the_streams_of_trickle(lab):
    """With delayed streams and state in host memory, a missing wait would change the weights."""
    cases = ["with_engine,stage=2,dtype=bf16", "with_engine,stage=3,dtype=fp16"]
    cases += ["with_engine,stage=2,dtype=bf16,offload"]
    for name in ("loops.py", "trickling.py"):
        shutil.copy(SUPPORT.parent / "worker_checks/zero" / name, lab.project)
    command = (
        "--rule trickle:one_in=15,delay=2,state={0} env PYTORCH_STAND_IN_DELAY_MS={1} "
        f"PYTORCH_STAND_IN_TRITON=0 deepspeed --no_local_rank trickling.py {{0}} {' '.join(cases)}"
    )
    then = f"note host $OURS {command.format('host', 0.2)}"
    run(lab, "trl", command.format("gpu", 0), then=then, has_probe=False)
    lab.log("host")
    on_gpu, on_host = (torch.load(lab.project / f"{name}.pt") for name in ("gpu", "host"))
    for case in cases:
        assert not torch.equal(*on_gpu[case]["weights"]), case
        assert torch.equal(on_host[case]["weights"], on_gpu[case]["weights"]), case


@pytest.mark.timeout(1800)
def test_the_lightning_of_hydra_trains_and_resumes_like_plain_deepspeed(lab):
    lab.project.mkdir(exist_ok=True)
    for name in ("loops.py", "with_lightning.py"):
        shutil.copy(SUPPORT.parent / "worker_checks/zero" / name, lab.project)
    then = "note plain ${OURS% --rule auto} with_lightning.py plain"
    command = "--rule qsgd:bits=32 with_lightning.py ours"
    run(lab, "hydra", command, then=then, has_probe=False)
    lab.log("plain", 0)
    ours, plain = (torch.load(lab.project / f"{name}.pt") for name in ("ours", "plain"))
    for stage in (2, 3):
        assert (ours[stage] - plain[stage]).abs().max() <= 1e-6
        assert len(list(lab.project.glob(f"ours{stage}.ckpt/*/*optim_states.pt"))) == 1


def test_trl_is_told_how_to_train_without_the_kernels_of_the_hub(lab):
    """Only b looks for them here, and `OFFLINE` follows the advice."""
    command = f"sh -c '[ $RANK = 0 ] || unset USE_HUB_KERNELS; {TRL}'"
    advice = "Hub on b. To train without them, set USE_HUB_KERNELS=NO when you run the command"
    assert advice in run(lab, "trl", command, code=1)


def test_a_script_for_ultralytics_gets_a_new_folder_and_the_best_model_on_four_workers(lab):
    earlier = lab.project / "runs/train/results.csv"
    earlier.parent.mkdir(parents=True)
    earlier.write_text("epoch\n1\n")
    check_lines(run(lab, "ultralytics", "detect.py", is_open=False, gpus=2))
    assert earlier.read_text() == "epoch\n1\n"
    ends = [json.loads((lab.project / f"end-{rank}.json").read_text()) for rank in range(4)]
    assert [end.pop("device") for end in ends] == ["cuda:0", "cuda:1"] * 2
    assert ends == [ends[0]] * 4 and ends[0]["folder"] != "train" and ends[0]["batch"] == 2
    assert ends[0]["boxes"] == [16, 16, 16]


def test_ultralytics_stops_before_it_trains_if_a_host_cannot_read_its_folder(lab):
    """`detect.py` follows the advice."""
    output = run(lab, "ultralytics", f"{YOLO} project=/tmp/results", code=2)
    assert "saves its results to /tmp/results/train, which worker 1 cannot read" in output
    assert "Traceback" not in output and not list(lab.project.glob("probe-*"))
