"""Mailboxes and request servers: no client holds up another, and no wait lasts for ever."""

from __future__ import annotations

import sys
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import LostWorkerError, UserError
from arignote.comm.base import Communicator
from arignote.comm.messages import Client, Mailbox, RequestServer
from script import Script

sys.path.insert(0, str(Path(__file__).parents[1] / "support/worker_checks"))
import message_checks


@pytest.mark.parametrize("check", [message_checks.check_requests, message_checks.check_messages])
def test_under_many_schedules(check: Any) -> None:
    run_threads(thread_comms(4), check)
    for seed in range(20):
        run_threads(thread_comms(3, script=Script(seed)), check)


def test_a_late_payload_holds_up_no_other_client() -> None:
    def work(comm: Communicator) -> None:
        doubler = message_checks.Doubler()
        box = Mailbox(comm, doubler.payload_bytes)
        if comm.rank == 0:
            RequestServer(box, doubler.handle, clients=2).run()
            return
        client, payload = Client(box, [0]), torch.ones(3).view(torch.uint8)
        if comm.rank == 1:
            send, held = comm.send, []
            comm.send = lambda *message: held.append(message) or send(*message[:1], 1, 99)
            request = client.request(0, (0, 12), payload, payload.clone())
            comm.send = send
            comm.send(*held[0])
            comm.wait([comm.send(torch.ones(1), 2, 1)], "the signal")
            comm.wait([comm.receive(torch.ones(1), 2, 1)], "the signal")
            assert not request.done()
            comm.send(*held[1])
            client.finish(request, "the reply")
        else:
            comm.wait([comm.receive(torch.ones(1), 1, 1)], "the signal")
            for turn in range(9):
                assert client.finish(client.request(0, (1, 0)), "it")[1] == turn + 1
            comm.wait([comm.send(torch.ones(1), 1, 1)], "the signal")
        client.close("the goodbye")

    run_threads(thread_comms(3), work)


def test_a_server_in_a_thread_answers_its_own_process_too() -> None:
    doubler = message_checks.Doubler()

    def work(comm: Communicator) -> None:
        box, local = Mailbox(comm), None
        if comm.rank == 0:
            local = RequestServer(box, doubler.handle, clients=2)
            local.start()
        client = Client(box, [0], local)
        for _ in range(300):
            client.finish(client.request(0, (1, 0)), "it")
        client.close("it")

    run_threads(thread_comms(3), work)
    assert doubler.total == 900
    assert {source: doubler.sources.count(source) for source in (0, 1, 2)} == {
        0: 300,
        1: 300,
        2: 300,
    }


@pytest.mark.parametrize("where", ["request", "join"])
def test_an_error_of_the_thread_reaches_the_main_thread(where: str) -> None:
    noticed = threading.Event()

    def broken(source: int, *_: Any) -> Any:
        raise RuntimeError(f"a fault with {source}")

    def work(comm: Communicator) -> None:
        box = Mailbox(comm)
        if comm.rank:
            comm.timeout_seconds = 0.3
            client = Client(box, [0])
            with pytest.raises(LostWorkerError, match=r"worker 0 sent nothing for it within 0\.3"):
                client.finish(client.request(0, ()), "it")
            noticed.set()
            return
        server = RequestServer(box, broken, clients=1)
        server.start()
        assert noticed.wait(WAIT_SECONDS)
        with pytest.raises(RuntimeError, match="a fault with 1"):
            server.join() if where == "join" else Client(box, [0], server).request(0, ())

    run_threads(thread_comms(2), work)


def test_a_client_that_does_not_say_goodbye_is_named() -> None:
    closed = threading.Event()

    def work(comm: Communicator) -> None:
        box = Mailbox(comm)
        if comm.rank == 0:
            server = RequestServer(box, message_checks.Doubler().handle, clients=2)
            server.start()
            assert closed.wait(WAIT_SECONDS)
            comm.timeout_seconds = 0.3
            match = r"^worker 2 \(host .*, pid \d+\) did not finish within 0\.3 s"
            with pytest.raises(LostWorkerError, match=match):
                server.join()
            # Ends the thread.
            box.gone.add(2)
        if comm.rank == 1:
            Client(box, [0]).close("it")
            closed.set()

    run_threads(thread_comms(3), work)


def test_an_expected_message_of_a_worker_that_has_ended_its_loop() -> None:
    def work(comm: Communicator) -> None:
        box = Mailbox(comm)
        if comm.rank == 0:
            box.say_goodbye()
        else:
            with pytest.raises(
                UserError, match=r"^worker 0 .* finished its training loop .* at step 3"
            ):
                box.wait(box.expect(0), "step 3")

    run_threads(thread_comms(2), work)
