"""Run each script in tests/support/user_scripts and save its final weights.

Arguments: the folder for the weights; how: plain (as they are), attached (with the lines of
CHANGES) or ddp (the same, but torch's DistributedDataParallel in place of our exchange); the
workers.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

SCRIPTS = Path(__file__).parents[1] / "user_scripts"
IMPORT = ("import torch\n", "import arignote\nimport torch\n")

CHANGES: dict[str, list[tuple[str, str]]] = {
    "mnist": [
        IMPORT,
        (
            "scheduler = StepLR(",
            "replica = arignote.attach(model, optimizer)\n"
            "train_loader = replica.shard(train_loader)\n"
            "scheduler = StepLR(",
        ),
        ("if args.save_model:", "if args.save_model and arignote.is_main():"),
    ],
    "word_language_model": [
        IMPORT,
        ("lr = 5.0\n", "lr = 5.0\nreplica = arignote.attach(model)\n"),
        ("\nhidden = None\n", "train_data = replica.shard(train_data, dim=1)\n\nhidden = None\n"),
    ],
    "dcgan": [
        IMPORT,
        (
            "\nfor epoch in",
            "replica = arignote.attach(nn.ModuleList([netD, netG]), optimizerD, optimizerG)\n"
            "dataloader = replica.shard(dataloader)\n"
            "\nfor epoch in",
        ),
    ],
    "vae": [
        IMPORT,
        (
            "for epoch in",
            "replica = arignote.attach(model, optimizer)\n"
            "train_loader = replica.shard(train_loader)\n"
            "for epoch in",
        ),
    ],
    "siamese": [
        IMPORT,
        (
            "for images_1,",
            "replica = arignote.attach(model, optimizer)\n"
            "train_loader = replica.shard(train_loader)\n"
            "for images_1,",
        ),
    ],
    "cifar_resnet": [
        IMPORT,
        (
            "\nbest_acc = 0\n",
            "replica = arignote.attach(net, optimizer)\n"
            "trainloader = replica.shard(trainloader)\n"
            "\nbest_acc = 0\n",
        ),
        ("if acc > best_acc:", "if acc > best_acc and arignote.is_main():"),
    ],
    "time_sequence": [
        IMPORT,
        (
            "for i in range(opt.steps)",
            "replica = arignote.attach(seq, optimizer)\n"
            "input, target = map(replica.shard, (input, target))\n"
            "for i in range(opt.steps)",
        ),
    ],
    "gpt": [
        IMPORT,
        (
            "    ix = torch.randint(len(data) - block_size, (args.batch_size,))",
            "    ix = replica.shard(torch.randint(len(data) - block_size, (args.batch_size,)))",
        ),
        ("scaler = torch", "replica = arignote.attach(model, optimizer)\nscaler = torch"),
    ],
}
"""The (old, new) text replacements that make each script data-parallel."""

MODULES = ("model", "net", "seq", "netD", "netG")
OWN_BATCHES = {"mnist": 48, "dcgan": 24, "vae": 36, "siamese": 36, "cifar_resnet": 48}
"""The global batch size of each script whose --batch-size is per worker."""


def changed(name: str) -> str:
    """Return a script's source with the edits that make it data-parallel."""
    source = (SCRIPTS / f"{name}.py").read_text()
    for old, new in CHANGES[name]:
        assert source.count(old) == 1, (name, old)
        source = source.replace(old, new)
    return source


def run(name: str, how: str, workers: int) -> list[Any]:
    """Run a script in this process and return its final parameters."""
    path = SCRIPTS / f"{name}.py"
    source = path.read_text() if how == "plain" else changed(name)
    sys.argv = [str(path)]
    if name in OWN_BATCHES:
        sys.argv += ["--batch-size", str(OWN_BATCHES[name] // workers)]
    names: dict[str, Any] = {"__name__": "__main__", "__file__": str(path)}
    exec(compile(source, str(path), "exec"), names)
    modules = [names[module] for module in MODULES if module in names]
    return [p.detach().flatten() for module in modules for p in module.parameters()]


def with_ddp() -> None:
    """Patch `arignote.attach` to synchronize gradients with PyTorch's DDP instead."""
    import torch
    from torch import nn

    import arignote
    from arignote.script import replica

    torch.distributed.init_process_group(
        "gloo",
        store=torch.distributed.FileStore(sys.argv[4], arignote.size()),
        rank=arignote.rank(),
        world_size=arignote.size(),
    )

    class Inner(nn.Module):
        def __init__(self, module: nn.Module) -> None:
            super().__init__()
            self.module, self.call = module, module.forward

        def forward(self, *inputs: Any) -> Any:
            return self.call(*inputs)

    class Wrapped(replica.AttachedReplica):
        def __init__(self, session: Any, optimizers: Any) -> None:
            module = session.module
            self._ddp = nn.parallel.DistributedDataParallel(Inner(module))
            super().__init__(session, optimizers)
            self._backward._averaging = self._stepping._averaging = None
            self._backward.batch_of = lambda loop: (loop.batch, loop.batch.share)
            self._backward.hook_anew()
            module.forward = self._ddp.__call__

    replica.AttachedReplica = Wrapped  # type: ignore[misc]


if __name__ == "__main__":
    import torch

    folder, how, workers = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    torch.set_default_dtype(torch.float64)
    chosen = list(CHANGES)
    if how == "ddp":
        with_ddp()
        chosen = ["vae", "mnist"]
    rank = 0
    if how != "plain":
        import arignote

        rank = arignote.rank()
    own = folder / f"{how}-{workers}-{rank}"
    own.mkdir()
    os.chdir(own)
    for name in chosen:
        torch.save(torch.cat(run(name, how, workers)), own / f"{name}.weights")
