"""Recording the steps of qsgd never stops a script."""

from pretended_hosts import run_on_hosts

from arignote.recorder.events import read_events

SCRIPT = """
import os, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters())
other = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
if not (child := os.fork()):
    other.step()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
for _ in range(3):
    model(torch.ones(2)).backward()
    optimizer.step()
"""


def run(cli, out):
    (cli.folder / "train.py").write_text(SCRIPT)
    return run_on_hosts(cli, "ab", "train.py", ARIGNOTE_RULE="qsgd", ARIGNOTE_OUT=out)[0].stderr


def test_the_steps_of_a_forked_child_do_not_count(cli):
    run(cli, "out")
    events = read_events(cli.folder / "out")
    assert [event["event"] for event in events].count("begin") == 1 and events[-1]["step"] == 3


def test_a_folder_that_cannot_be_created_gets_a_warning(cli):
    assert "worker 0 cannot write the run's event log to train.py/out" in run(cli, "train.py/out")
