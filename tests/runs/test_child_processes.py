"""Processes of `multiprocessing`, as workers and as the children of workers."""

import sys

import pytest
from torch_launch import free_port, run_launcher

FAILS = """
import multiprocessing, sys, torch, torch.distributed as dist, arignote
def work(rank, port):
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    model = torch.nn.Linear(1, 1)
    arignote.attach(model, torch.optim.SGD(model.parameters()))
    if rank:
        raise ValueError("the script's own mistake")
    arignote.barrier()
if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    workers = [context.Process(target=work, args=(rank, sys.argv[2])) for rank in range(2)]
    [one.start() for one in workers], [one.join() for one in workers]
    print("failed", [bool(one.exitcode) for one in workers])
"""
IS_KILLED = """
import multiprocessing, os, signal, sys, time, torch, arignote
def sleep(has_started):
    has_started.set()
    time.sleep(3600)
if __name__ == "__main__":
    arignote.barrier()
    if arignote.rank():
        context = multiprocessing.get_context(*sys.argv[1:])
        has_started = context.Event()
        (child := context.Process(target=sleep, args=(has_started,))).start()
        has_started.wait()
        os.kill(child.pid, signal.SIGUSR1)
        child.join(5)
        print("alive", child.is_alive(), flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    arignote.barrier()
"""


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_the_error_of_a_worker_is_reported_as_its_failure(cli, method):
    (cli.folder / "train.py").write_text(FAILS)
    ended = run_launcher(cli, sys.executable, "train.py", method, str(free_port()))
    assert "failed [True, True]" in ended.stdout
    assert "arignote: worker 1 on " in ended.stderr and "own mistake" in ended.stderr


@pytest.mark.cold
@pytest.mark.parametrize("method", [[], pytest.param(["forkserver"], marks=pytest.mark.slow)])
def test_a_child_survives_a_request_to_stop_and_dies_with_its_worker(cli, method):
    (cli.folder / "train.py").write_text(IS_KILLED)
    ended = cli("run", "-n", "2", "train.py", *method, code=1)
    assert "alive True" in ended.out and "worker 1 was killed by SIGKILL" in ended.err
