"""Workers share their GPUs' memory, name torch's files for it, and end as the argument says."""

import os
import signal
import sys
from pathlib import Path

import torch

from arignote.base import accelerator
from arignote.comm.process_groups import open_communicator
from arignote.exchange.exchange import open_exchange

comm = open_communicator(120.0)
device = torch.device("cuda", comm.local_rank % accelerator.count())
accelerator.use(device)
exchange = open_exchange("ipc:fp32", comm, device)
mapped = Path("/proc/self/maps").read_text().split()
[file] = {word for word in mapped if word.startswith(f"/dev/shm/torch_{os.getpid()}_")}
Path(f"{sys.argv[1]}-{comm.rank}.txt").write_text(file)
comm.synchronize("the end")
if sys.argv[1] == "killed" and comm.rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
exchange.close()
comm.close()
