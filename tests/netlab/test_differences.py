"""What differs on the other host is named, and the run trains once the remedy is followed."""

import re
import shlex
import sys

import pytest
from unlike_hosts import HOME

pytestmark = pytest.mark.slow
RUN = f"{shlex.quote(sys.executable)} -m arignote run --hosts localhost,b --rule auto"
START = """
import glob, os, subprocess, sys, tempfile, time, torch, torch.distributed as dist
from pathlib import Path
dist.init_process_group("gloo")
rank = dist.get_rank()
def gathered(value):
    dist.all_gather_object(values := [None, None], value)
    return values
"""
TRAIN = """
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(3):
    model(torch.randn(2, 4)).sum().backward(), optimizer.step()
first, second = gathered(seen)
print("differing:", [name for name in first if first[name] != second[name]])
dist.destroy_process_group()
"""


def ours(log):
    return [line for line in log.splitlines() if line.startswith("arignote")]


def write(top, files):
    for path, text in files.items():
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).write_text(text)


def test_outside_paths_are_named_and_their_remedies_work(lab):
    cached = ".cache/torch/hub/checkpoints/net.pth"
    files = ["sets/my digits/a.txt", "fixed/words.txt", "shards/0.tar", "shards/1.tar", cached]
    write(lab.top / "disk0", dict.fromkeys([*files, "private/diary"], "data"))
    script = f"""{START}
def read(path):
    return os.path.isfile(path) and Path(path).read_text()
os.makedirs("../shards", exist_ok=True), os.makedirs(torch.hub.get_dir() + "/checkpoints", exist_ok=True)
os.path.exists("{HOME}/fixed") and os.makedirs("{HOME}/fixed", exist_ok=True)
seen = dict(
    relative=read("../sets/my digits/a.txt"), absolute=read("{HOME}/fixed/words.txt"),
    cached=read(Path.home() / "{cached}"), listed=glob.glob("../shards/*"),
    compiled=subprocess.getoutput("cat ../shards/1.tar ~/{cached}"),
    zone=time.strftime("%z"),
)
{TRAIN}"""  # noqa: E501
    lab(f"note first {RUN} train.py", script)
    log = lab.log("first", code=2)
    remedies = re.search("Add (.*) to upload", log)[1]
    expected = [cached, "fixed", "sets/my digits", "shards"]
    assert shlex.split(remedies)[1::2] == [f"~/{path}" for path in expected], log
    assert "differing:" not in log
    assert not list((lab.top / "disk1").rglob("*.tar"))

    lab(f"note second {RUN} {remedies} train.py", script)
    log = lab.log("second")
    assert "differing: []" in log and "missing" not in log
    left = list((lab.top / "disk1").rglob("*"))
    assert not [path for path in left if path.is_symlink() or path.name == "diary"]


def test_a_shell_script_gets_its_seed_and_its_commit_from_outside(lab):
    config = "compute_environment: LOCAL_MACHINE\ndistributed_type: 'NO'\nmixed_precision: bf16\n"
    write(lab.top / "disk0", {".cache/huggingface/accelerate/default_config.yaml": config})
    shell = 'accelerate launch train.py --seed "${1:-$(date +%N)}" "$PWD/log-$RANK" $2\n'
    write(lab.project, {"train.sh": shell})
    script = f"""{START}
commit = sys.argv[4:] or subprocess.check_output(["git", "rev-parse", "--git-dir"])
assert os.environ["ACCELERATE_MIXED_PRECISION"] == "bf16"
seen = dict(seed=sys.argv[2], commit=commit)
{TRAIN}"""
    lab(
        f"""unset HF_HOME; git init -q; note first {RUN} train.sh
        note second {RUN} train.sh $(date +%N) $(git rev-parse --git-dir)""",
        script,
    )
    log = lab.log("first", 1)
    assert re.search(
        r"different arguments: worker 0 got '--seed \d+', but worker 1 got '--seed", log
    )
    assert "the .git directory is not copied to b" in ours(log)[-1]
    assert "differing: []" in lab.log("second") and not re.search(
        "differs|different", lab.log("second")
    )


def test_a_trainer_has_one_dated_folder_and_finds_it_after_a_restart(lab):
    script = f"""{START}
import transformers
class Net(torch.nn.Linear):
    def forward(self, x):
        return dict(loss=super().forward(x).square().mean())
class Killer(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if (state.global_step, rank, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (6, 1, "0"):
            os.kill(os.getpid(), 9)
for folder in (time.strftime("out/%Y-%m-%d_%H-%M-%S"), os.uname().nodename, os.path.abspath("one")):
    arguments = transformers.TrainingArguments(
        folder, max_steps=8, save_steps=4, use_cpu=True, report_to=[], disable_tqdm=True
    )
    rows = [dict(x=torch.ones(4))] * 200
    transformers.Trainer(Net(4, 1), arguments, train_dataset=rows, callbacks=[Killer()]).train()
"""
    lab(f"note run {RUN} --restarts 1 train.py", script)
    log = lab.log("run")
    assert log.count("will use the directory of worker 0 (out/") == 2
    assert re.search(r"the Trainer is resuming from out/\S+/checkpoint-4", log), log
    assert re.findall(r"will not find the checkpoints in (\S+) because", log) == ["h0"]
    (last,) = lab.project.glob("out/*/checkpoint-8")
    assert (last / "rng_state_1.pth").exists() and (last / "model.safetensors").exists()
