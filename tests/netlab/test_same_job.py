"""With the settings that the messages point to, two hosts train exactly like one machine."""

import re
import shlex
import sys

import pytest
import supplied_timings
import torch

pytestmark = pytest.mark.slow

PYTHON = shlex.quote(sys.executable)
ON_TWO = f"{PYTHON} -m arignote run --hosts localhost,b --rule qsgd:bits=32"
ON_ONE = ON_TWO.replace("localhost,b", "localhost")
COMMON = """
import os, sys, torch

name, *words = sys.argv[1:]
settings = {key: eval(value) for key, _, value in (word.partition("=") for word in words)}
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
rows = torch.randn(160, 8)

def loss_of(batch):
    return (net(batch) - batch.sum(1, keepdim=True)).square().mean()

def save():
    if os.environ.get("RANK", "0") == "0":
        torch.save(torch.nn.utils.parameters_to_vector(net.parameters()), f"{name}.pt")
"""
TRAINER = f"""{COMMON}
import transformers

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net

    def forward(self, x):
        return dict(loss=loss_of(x))

checkpoint = settings.pop("checkpoint", None)
recipe = dict(per_device_train_batch_size=2, gradient_accumulation_steps=8) | settings
arguments = transformers.TrainingArguments(
    name, max_steps=18, save_steps=7, learning_rate=0.02, use_cpu=True, disable_tqdm=True, **recipe
)
transformers.Trainer(Model(), arguments, train_dataset=[dict(x=x) for x in rows]).train(checkpoint)
save()
"""
LIGHTNING = f"""{COMMON}
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net

    def training_step(self, batch):
        return loss_of(batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.02)

quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
recipe = dict(accumulate_grad_batches=8) | settings
# Without a sampler of its own, Lightning shuffles on several workers and not on one.
rank, size = int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 1))
sampler = torch.utils.data.DistributedSampler(rows, size, rank)
loader = torch.utils.data.DataLoader(rows, 2, sampler=sampler)
lightning.Trainer(max_steps=18, accelerator="cpu", **quiet, **recipe).fit(Model(), loader)
save()
"""


@pytest.fixture
def train(lab):
    """Return a function that runs a script, and returns its output and its final weights."""
    lab.netlab.environment[supplied_timings.STEP_VARIABLE] = "1"

    def run(script, launcher, name, *settings):
        lab(f"note {name} {launcher} train.py {shlex.join([name, *settings])}", script)
        return lab.log(name), torch.load(lab.project / f"{name}.pt").detach()

    return run


def are_equal(weights, others):
    return torch.allclose(weights, others, rtol=0, atol=1e-5)


@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["trainer", "lightning"])
def test_the_advice_gives_one_machines_weights(train, script):
    _, alone = train(script, PYTHON, "alone")
    said, doubled = train(script, ON_TWO, "doubled")
    assert "the estimated speedup on 2 hosts is at most" in said
    name = re.search(r"the same as on one machine with (\w+)=16", said)[1]
    said, advised = train(script, ON_TWO, "advised", f"{name}=4")
    assert re.findall(rf"arignote: .*{name}=(\d+)", said) == ["8"]
    assert are_equal(advised, alone) and not are_equal(doubled, alone)


def test_a_trainer_resumes_from_one_machine_on_two_and_back(train):
    def follow(launcher, name, before, now, *settings):
        said, unadvised = train(TRAINER, launcher, f"{name}-unadvised", *settings)
        warning = rf"batch size of {before}, but this run uses {now}\. To resume .*, set (.*)"
        (advice,) = re.findall(warning, said)
        said, advised = train(TRAINER, launcher, name, *settings, advice)
        assert "may skip or repeat" not in said
        assert are_equal(advised, alone) and not are_equal(unadvised, alone)
        return advice

    _, alone = train(TRAINER, PYTHON, "alone")
    advice = follow(ON_TWO, "two", 16, 32, "checkpoint='alone/checkpoint-7'")
    follow(ON_ONE, "one", 16, 8, "checkpoint='two/checkpoint-14'", advice)
