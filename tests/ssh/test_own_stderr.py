"""A traceback reaches the log that a worker's stderr goes to, and the terminal shows it once."""

import pytest

pytestmark = [pytest.mark.cold, pytest.mark.slow]

SCRIPT = """
import os, sys, torch, torch.distributed as dist
class Tee:
    def __init__(self, *streams):
        self.streams = streams
    def write(self, text):
        for stream in self.streams:
            stream.write(text)
    def flush(self):
        self.streams[-1].flush()
dist.init_process_group("gloo")
if "tee" in sys.argv:
    sys.stderr = Tee(sys.stdout, sys.stderr, open(f"log-{dist.get_rank()}", "w"))
dist.barrier()
if dist.get_rank() == 0:
    (sys.exit if "exit" in sys.argv else int)("sample 17 has no " + "label")
dist.barrier()
"""


@pytest.mark.parametrize(
    "command",
    [
        "python train.py &> log-$RANK",
        "python train.py 2>&1 | tee log-$RANK",
        "python train.py tee",
        "python train.py exit 2> log-$RANK",
    ],
)
def test_the_log_and_the_terminal_each_have_the_error_once(cli, command):
    cli.environment["ARIGNOTE_CONNECT"] = "tunnel"
    (cli.folder / "train.py").write_text(SCRIPT)
    (cli.folder / "train.sh").write_text(f"set -o pipefail\n{command}\n")
    done = cli("run", "-n2", "--rule=qsgd", "train.sh", code=1)
    assert (cli.folder / "log-0").read_text().count("sample 17 has no label") == 1
    assert (done.out + done.err).count("sample 17 has no label") == 1
