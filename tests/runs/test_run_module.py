"""`arignote run -m MODULE` with a rule, through a restart."""

import json
import shutil
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"
CODEC = """
from arignote.exchange.codecs.fp16 import FP16
class Half(FP16):
    pass
"""
MODULE = """
import json, os, signal, sys
warm = "torch" in sys.modules
import torch, arignote
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.rule_spec import RuleSpec
from . import NAME

saved = os.path.abspath("saved")
os.chdir("/")
rule = RuleSpec(os.environ["ARIGNOTE_RULE"])
codec = ExchangeSpec(os.environ["ARIGNOTE_EXCHANGE"]).codec_type
seen = [__name__, NAME, sys.argv[1:], rule.options.period, codec.__name__, os.getenv("MASTER_PORT")]
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
arignote.load(saved, model=model.module)
os.write(1, (json.dumps([warm, *seen]) + "\\n").encode())
for step in range(6):
    model(torch.ones(2, 2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    arignote.snapshot(saved, model=model.module)
    if step == 4 and os.environ["RANK"] == "1" and "ARIGNOTE_RESTARTED" not in os.environ:
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_a_module_keeps_its_rule_when_the_fork_server_restarts_it(cli):
    package = cli.folder / "package"
    package.mkdir()
    (package / "__init__.py").write_text("NAME = 'package'")
    (package / "train.py").write_text(MODULE)
    (package / "half.py").write_text(CODEC)
    shutil.copy(EXAMPLES / "pair_mean.py", cli.folder)
    options = "--nproc_per_node 2 --master_port 2345 --restarts 1 --out out"
    options += " --rule pair_mean.py:PairMean:period=3 --exchange asa:package.half:Half"
    done = cli("run", *options.split(), "-m", "package.train", "--rule", "x")
    seen = ["__main__", "package", ["--rule", "x"], 3, "Half", "2345"]
    lines = [json.loads(line) for line in done.out.splitlines() if line.startswith("[")]
    assert lines == [[False, *seen]] * 2 + [[True, *seen]] * 2
    assert "leaked" not in done.out + done.err  # Triton's report about the server's frozen objects
    assert json.loads((cli.folder / "out/summary.json").read_text())["status"] == "finished"
