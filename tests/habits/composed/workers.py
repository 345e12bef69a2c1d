"""Real workers that stay alive, so that an example does not pay for their start."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from tempfile import TemporaryDirectory

SERVE = Path(__file__).parents[1] / "serve.py"
RUN = sys.executable, "-m", "arignote", "run", "--set", "launch.bind=false"
"""Unbound, because a worker that shares its core with another test would hold up all others."""
START_SECONDS, ANSWER_SECONDS = 240, 180
GRACE_SECONDS = 5
"""How long the others may take once a worker has failed; in a real run, it would end them."""


class Workers:
    """Starts `size` workers when they are needed: at first, and after an example broke them.

    They serve with the module `door` of this package; `options` are those of `arignote run`.
    """

    def __init__(self, size, cli, door="attached", options=()):
        self.size, self.cli, self.door, self.options = size, cli, door, options
        self.log = cli.folder / f"{door}{''.join(options)}.log"
        self.process, self.connections, self.starts = None, [], 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop(gently=True)

    def run(self, example):
        """The outcome of each worker: "trained", "refused", "crashed" or "silent", and details.

        A worker answers "raised" for an error after which it does not need the others to go on.
        """
        if self.process is None:
            self._start()
        for connection in self.connections:
            connection.send(example)
        answers = self._answers(ANSWER_SECONDS, failed=lambda outcome: outcome[0] != "trained")
        outcomes = [answer or ("silent", self.log.read_text()[-2000:]) for answer in answers]
        kinds = {kind for kind, _ in outcomes}
        errors = [None]
        if kinds in ({"trained"}, {"refused"}) or kinds <= {"trained", "raised"}:
            errors = self._answers(ANSWER_SECONDS if "trained" in kinds else GRACE_SECONDS, bool)
        if any(error != "" for error in errors):
            self.stop(gently=False)
            if kinds == {"trained"}:
                return [("crashed", f"in detach: {errors}\n{self.log.read_text()[-2000:]}")]
        return outcomes

    def _answers(self, seconds, failed):
        answers, deadline = {}, time.monotonic() + seconds
        while waiting := [one for one in self.connections if one not in answers]:
            ready = wait(waiting, max(0, deadline - time.monotonic()))
            if not ready:
                break
            for connection in ready:
                answers[connection] = None
                with suppress(EOFError, OSError):
                    answers[connection] = connection.recv()
                if answers[connection] is None or failed(answers[connection]):
                    deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
        return [answers.get(connection) for connection in self.connections]

    def _start(self):
        self.starts += 1
        # Not in the test's folder, whose path may be too long for a socket.
        with TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as server:
            server.bind(address := f"{folder}/socket")
            server.listen()
            with self.log.open("w") as log:
                self.process = subprocess.Popen(
                    [*RUN, *self.options, "-n", str(self.size), SERVE, self.door, address],
                    cwd=self.cli.folder,
                    env=self.cli.environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            deadline = time.monotonic() + START_SECONDS
            while len(self.connections) < self.size:
                assert self.process.poll() is None, self.log.read_text()
                assert time.monotonic() < deadline, f"no start: {self.log.read_text()}"
                if wait([server], 0.1):
                    self.connections.append(Connection(server.accept()[0].detach()))
        ranks = {connection.recv(): connection for connection in self.connections}
        self.connections = [ranks[rank] for rank in range(self.size)]

    def stop(self, *, gently):
        process, self.process = self.process, None
        if process is None:
            return
        try:
            if gently:
                for connection in self.connections:
                    connection.send(None)
                assert process.wait(ANSWER_SECONDS) == 0, self.log.read_text()[-2000:]
        finally:
            process.terminate()
            while self.connections:
                self.connections.pop().close()
            try:
                process.wait(ANSWER_SECONDS)
            finally:
                process.kill()
