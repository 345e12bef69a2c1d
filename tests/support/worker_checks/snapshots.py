"""A training loop with `arignote.snapshot` whose last worker dies at KILL: `snapshots.py [WAY]`."""

import os
import signal
import sys
import time
from pathlib import Path

WAY = sys.argv[1] if sys.argv[1:] else ""
print("warm" if "torch" in sys.modules else "cold", flush=True)
if WAY == "variables":
    # With the name in quotes, `warm_start` would start this script cold for the other ways too.
    os.environ.update(OMP_WAIT_POLICY="passive")

import psutil  # noqa: E402
import torch  # noqa: E402
from torch import nn  # noqa: E402

import arignote  # noqa: E402
from arignote.comm.base import Communicator  # noqa: E402
from arignote.engine import memory  # noqa: E402


def die(how):
    if how == "error":
        raise ValueError("the script's own mistake")
    if how == "request":
        launcher = next(one for one in psutil.Process().parents() if "run" in one.cmdline())
        launcher.send_signal(signal.SIGUSR1)
        time.sleep(2)
        return
    if how in ("host", "link"):
        # The ssh of scripts/netlab finds a host by the file with its process id.
        Path(os.environ["LAB"], f"{os.uname().nodename}.pid").unlink()
        if how == "link":
            os.system("ip link set eth0 down")
            return
        os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), getattr(signal, how, signal.SIGKILL))


def main():
    memory._SHARE = 0.3  # So short a run would otherwise have only its first two copies.
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(203, 8), torch.randint(3, (203,)))
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(), nn.Linear(16, 3))
    optimizer = torch.optim.Adam(model.parameters())
    rule = "diloco:period=4" if WAY == "diloco" else "bsp"
    replica = arignote.attach(model, optimizer, rule=rule)
    more = {"num_workers": 1, "persistent_workers": True} if WAY == "processes" else {}
    loader = replica.shard(torch.utils.data.DataLoader(data, 4, shuffle=True, **more))
    torch.manual_seed(arignote.rank())
    things = {"model": model, "optimizer": optimizer, "loader": loader}
    arignote.load("saved", model=model)  # Loading twice finds the same state.
    state = arignote.load("saved", **things)
    arignote.print("from step", replica.steps)
    passes = state.get("passes", 0)
    is_first_start = passes == 0
    for epoch in range(state.get("epoch", 0), 3):
        arignote.snapshot("saved", **things, epoch=epoch, passes=passes)
        for inputs, targets in loader:
            nn.functional.cross_entropy(model(inputs), targets).backward()
            passes += 1
            # A copy between two passes of a step would lose a gradient.
            if WAY != "accumulates" or passes % 2 == 0:
                optimizer.step()
                optimizer.zero_grad()
            arignote.snapshot("saved", **things, epoch=epoch, passes=passes)
            if WAY == "processes" and replica.stopping:
                arignote.save("saved", **things, epoch=epoch, passes=passes)
                return
            mark = Path(f"killed-{passes}")
            is_due = str(passes) in os.environ.get("KILL", "").split() and not mark.exists()
            if is_first_start and passes == 3 and os.environ.get("DEATH") in ("link", "SIGSTOP"):
                # On a busy machine, a start or a restart may take longer than this.
                Communicator.timeout_seconds = property(lambda _: 10, lambda *_: None)
            if is_due and arignote.rank() == arignote.size() - 1:
                mark.touch()
                die(os.environ.get("DEATH", "SIGKILL"))
        if WAY == "saves":
            arignote.save("saved", **things, epoch=epoch + 1, passes=passes)
    replica.detach()
    assert not replica.stopping


if __name__ == "__main__":
    main()
