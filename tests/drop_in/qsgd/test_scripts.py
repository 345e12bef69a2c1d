"""Unchanged DDP scripts under qsgd, on workers that take themselves to be on several hosts."""

import re
from pathlib import Path

import pytest
import supplied_timings
import torch
from drop_in_runs import DRIVER, FRAMEWORKS, names
from gain_lines import ABOUT_GAIN
from pretended_hosts import run_on_hosts
from torch_launch import TORCHRUN, free_port, run_launcher

TESTS = Path(__file__).parents[2]
HABITS = TESTS / "support/worker_checks/qsgd_habits.py"
MORE_HOSTS = "aa", "aab", "abc", "abab", "abcc"
HOSTS = ["ab", *(pytest.param(one, marks=pytest.mark.slow) for one in MORE_HOSTS)]
USUAL_LINES = (
    ".*(gradients .*qsgd:bits|qsgd has no effect on DDP.* plain DDP|hosts through the master port"
    # On a busy machine, one host may start much later than the other.
    f")|waiting for the (first host|other hosts to connect)|{ABOUT_GAIN}"
)


def run(cli, hosts, *arguments, **variables):
    path = f"{TESTS / 'support/helpers'}:{cli.environment['PYTHONPATH']}"
    variables = {"ARIGNOTE_RULE": "qsgd", "PYTHONPATH": path} | variables
    return run_on_hosts(cli, hosts, *arguments, **variables)


def unusual_lines(ended):
    lines = [line for one in ended for line in one.stderr.splitlines() if "arignote" in line]
    return [line for line in lines if not re.match(f"arignote: ({USUAL_LINES})", line)]


@pytest.mark.parametrize("hosts", ["ab", *MORE_HOSTS])
@pytest.mark.slow
def test_drawn_scripts_keep_their_meaning(cli, hosts):
    ended = run(cli, hosts, HABITS, 6, "plain")
    assert ended[0].stdout.count("checking drawn") == 6 and unusual_lines(ended) == []


@pytest.mark.parametrize("hosts", HOSTS)
def test_habits_keep_their_meaning(cli, hosts):
    ended = run(cli, hosts, HABITS, 0)
    assert ended[0].stdout.count("checking") >= 20
    assert unusual_lines(ended) == []
    assert "a communication hook (removing that hook turns on Arignote's" in ended[0].stderr
    assert ("all of its workers are on the same host" in ended[0].stderr) == (hosts == "aa")


@pytest.mark.slow
def test_habits_through_a_tunnel(cli):
    ended = run(cli, "aab", HABITS, 1, ARIGNOTE_CONNECT="tunnel")
    assert unusual_lines(ended) == []


@pytest.mark.slow
@pytest.mark.cold
def test_a_compiled_wrapper(cli):
    assert unusual_lines(run(cli, "ab", HABITS, 0, "compiled")) == []


def run_jobs(cli, jobs, **variables):
    options = "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    hosts = TESTS / "support/helpers/pretended_hosts.py", "ab"
    variables["PYTHONPATH"] = f"{TESTS / 'support/helpers'}:{supplied_timings.FOLDER}"
    return run_launcher(cli, *TORCHRUN, *options, *hosts, DRIVER, *jobs, **variables)


@pytest.mark.slow
def test_frameworks_learn_from_both_workers_and_keep_them_identical(cli):
    jobs = names(["qsgd:bits=4"], [f"{one}-disjoint" for one in FRAMEWORKS[::2]])
    ended = run_jobs(cli, jobs, ARIGNOTE_RULE="qsgd")
    assert ended.stderr.count(" to 4 bits (") == len(jobs) and unusual_lines([ended]) == []
    for job in jobs:
        first, second = (torch.load(cli.folder / job / f"unexplained-{n}.pt") for n in range(2))
        assert first == second < 0.05, job


@pytest.mark.slow
def test_with_32_bits_frameworks_save_and_resume_with_the_bits_of_ddp(cli):
    jobs = (*FRAMEWORKS, "gpt", "gpt-resumed", "images", "gan")
    run_jobs(cli, names(["qsgd:bits=32"], jobs), ARIGNOTE_RULE="qsgd")
    # Without a rule, the jobs of bsp are plain DDP.
    run_jobs(cli, names(["bsp"], jobs), ACCELERATE_USE_CPU="true")
    for job in jobs:
        paths = (cli.folder / top / job / "weights.pt" for top in ("qsgd:bits=32", "bsp"))
        torch.testing.assert_close(*map(torch.load, paths), rtol=0, atol=0)


SCRIPT = """
import sys, time, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
how = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(200, 100)
if how == "python reducer":
    torch._dynamo.config.optimize_ddp = "python_reducer"
if how == "attach":
    import arignote
    arignote.attach(model, torch.optim.SGD(model.parameters()), rule="qsgd")
elif how != "no wrapper":
    model = DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(15):
    optimizer.zero_grad()
    loss = model(torch.full((2, 200), dist.get_rank() + 0.5).cumsum(1).sin()).square().mean()
    time.sleep(0.4 * (how == "slow worker" and dist.get_rank() == 1))
    loss.backward()
    optimizer.step()
print(next(model.parameters()).detach().double().sum().item())
dist.destroy_process_group()
"""


@pytest.fixture
def script(cli):
    (cli.folder / "train.py").write_text(SCRIPT)
    return "train.py"


def test_fixed_bits_repeat_and_get_one_line(cli, script):
    runs = [run(cli, "ab", script, "", ARIGNOTE_RULE="qsgd:bits=8") for _ in range(2)]
    assert len({float(one.stdout) for ended in runs for one in ended}) == 1
    first, second = runs[0]
    line = "quantizing gradients to 8 bits (20.7 kB per step) [qsgd:bits=8]"
    choice, summary, gain = first.stderr.splitlines()
    assert choice == f"arignote: {line}" and "the estimated speedup on 2 hosts" in gain
    assert "training ended with qsgd:bits=8. The average host sent 20.7 kB" in summary
    assert second.stderr == ""


SHORT_RUN = """
import sys, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
dist.init_process_group("gloo")
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(net.parameters(), 0.1)
rows = torch.randn(8 * int(sys.argv[1]), 2) + dist.get_rank()
for batch in DataLoader(rows, 4, sampler=DistributedSampler(rows)):
    net(batch).sum().backward()
    optimizer.step()
dist.destroy_process_group()
"""


@pytest.mark.parametrize(("rule", "steps"), [("auto", 2), ("qsgd", 12), ("trickle", 3)])
def test_a_short_run_prints_the_global_batch_size_once_and_a_summary(cli, rule, steps):
    (cli.folder / "train.py").write_text(SHORT_RUN)
    first, second = run(cli, "ab", "train.py", steps, ARIGNOTE_RULE=rule)
    lines = re.findall("the global batch size.*", first.stderr + second.stderr)
    assert lines == ["the global batch size is 8 (2 workers x 4 per worker)"], first.stderr
    *_, summary, gain = first.stderr.splitlines()
    assert re.match("arignote: training ended with (qsgd:bits=(4|32)|trickle). The ", summary)
    assert gain.startswith("arignote: the estimated speedup on 2 hosts")


@pytest.mark.slow
@pytest.mark.quiet
def test_a_slow_worker_is_no_reason_for_fewer_bits(cli, script):
    first, _ = run(cli, "ab", script, "slow worker")
    assert "gradients uncompressed" in first.stderr and first.stderr.count("[qsgd:") == 1


@pytest.mark.parametrize(
    ("how", "words"),
    [
        pytest.param(
            "python reducer", "because .* Python.* with plain DDP", marks=pytest.mark.slow
        ),
        ("no wrapper", "the script did not wrap a model.* So far, .* has had no effect"),
    ],
)
def test_a_line_says_if_the_hook_does_not_run(cli, script, how, words):
    first, _ = run(cli, "ab", script, how)
    assert re.search(words, first.stderr)


@pytest.mark.parametrize(
    ("how", "variables", "words"),
    [
        ("", {"ARIGNOTE_SHARES": "1,2"}, "does not support a script that builds its batches"),
        ("", {"ARIGNOTE_RULE": "qsgd:bits=3"}, "bits.*'4', '2', '1' or '0.5'"),
        ("attach", {"ARIGNOTE_RULE": ""}, "qsgd only supports scripts .* use the rule bsp"),
    ],
)
def test_what_it_cannot_serve_gets_one_line(cli, script, how, variables, words):
    for ended in run(cli, "ab", script, how, code=2, **variables):
        assert re.fullmatch(f"arignote: error: .*{words}.*\n", ended.stderr)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("train digits-cnn --rule qsgd", "or arignote.attach, use the rule bsp"),
        ("run -n 2 --rule bsp/qsgd train.py", "qsgd cannot be used across hosts"),
        ("run -n 2 --rule qsdg train.py", "did you mean 'qsgd'"),
        ("run -n 2 --rule qsgd --exchange ring train.py", "the exchange strategy ring"),
    ],
)
def test_the_launcher_refuses_before_it_starts_workers(cli, script, arguments, words):
    assert re.fullmatch(f"arignote: error: .*{words}.*\n", cli(*arguments.split(), code=2).err)
