"""A standard Accelerate script with no Arignote code, used in docs/recipes/accelerate.md.

It trains a small CNN on the digits of scikit-learn, which need no download.
"""

import argparse
from itertools import chain, repeat

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--accumulate", type=int, default=4, help="the batches of a step")
parser.add_argument("--steps", type=int, default=72)
parser.add_argument("--enough", type=float, help="stop at this accuracy, such as 0.9")
arguments = parser.parse_args()

torch.manual_seed(0)
digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
train, test = random_split(TensorDataset(images, torch.tensor(digits.target)), [1536, 261])

accelerator = Accelerator(gradient_accumulation_steps=arguments.accumulate)
model = nn.Sequential(
    *(nn.Conv2d(1, 64, 3, padding=1), nn.ReLU()),
    *(nn.Conv2d(64, 128, 3, padding=1), nn.ReLU()),
    *(nn.MaxPool2d(4), nn.Flatten(), nn.Linear(512, 10)),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
# A prepared scheduler advances once for each worker in a step.
length = arguments.steps * accelerator.num_processes
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, total_iters=length)
loader = DataLoader(train, 16, shuffle=True)
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)


@torch.no_grad()
def accuracy_of(network):
    """Return the network's accuracy on the test images."""
    images, labels = (tensor.to(accelerator.device) for tensor in test[:])
    return (network(images).argmax(1) == labels).float().mean().item()


step = 0
for images, labels in chain.from_iterable(repeat(loader)):
    with accelerator.accumulate(model):
        accelerator.backward(nn.functional.cross_entropy(model(images), labels))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    step += accelerator.sync_gradients
    if accelerator.sync_gradients and (step % 24 == 0 or step == arguments.steps):
        if accelerator.is_main_process:
            accuracy, [rate] = accuracy_of(accelerator.unwrap_model(model)), scheduler.get_last_lr()
            print(f"accuracy {accuracy:.1%} after {step} steps, at a learning rate of {rate:.4f}")
            if arguments.enough and accuracy >= arguments.enough:
                accelerator.set_trigger()
        if accelerator.check_trigger() or step == arguments.steps:
            break
accelerator.save_state("out")
accelerator.end_training()
