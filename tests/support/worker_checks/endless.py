"""A training loop that runs until it is stopped. Each worker creates a marker file at startup.

The argument selects the mode. `asks` polls for a stop request and exits, while `runs` does not
poll. With `raises` or `leaves CODE`, worker 1 raises an error or exits at step 12.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import torch
from torch import nn

import arignote

how = sys.argv[1]
model = nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
replica = arignote.attach(model, optimizer)
line = input("line> ") if how in ("asks", "runs") and arignote.is_main() else ""
try:
    while not (how == "asks" and replica.stopping):
        optimizer.zero_grad()
        model(torch.ones(1, 2) + arignote.rank()).sum().backward()
        optimizer.step()
        Path(f"trains-{arignote.rank()}").touch()
        time.sleep(0.01)
        if replica.steps == 11 and arignote.rank() == 1:
            if how == "raises":
                raise RuntimeError("a fault of the user's own")
            if how == "leaves":
                sys.exit(int(sys.argv[2]))
    steps = arignote.allgather_object(replica.steps)
    arignote.print(f"stopped alike: {len(set(steps)) == 1}; read {line}")
except KeyboardInterrupt:
    Path(f"interrupted-{arignote.rank()}").touch()
    raise
