"""The base class and server entry point for asynchronous rules that use a parameter server."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar

from arignote.config.registry import CODECS, RULES
from arignote.rules import replaced
from arignote.rules.base import Rule, StepInput, StepResult, host_of
from arignote.rules.consensus import restored

if TYPE_CHECKING:
    import torch

    from arignote.comm.process_groups import ProcessGroups
    from arignote.exchange.base import Codec
    from arignote.exchange.servers.base import ParameterServer, Pull, Push, ServerSide
    from arignote.replica.base import Replica

_WHAT = "the parameter server"


class ParameterServerRule(Rule):
    """Base class for rules in which a parameter server holds the weights to validate and save."""

    name: ClassVar[str]
    """The rule's name in the registry, by which the servers load it."""
    weights_are_local = True
    averages = False
    _restarts_alone = True

    _servers: Sequence[ParameterServer] = ()
    """One server for each parameter vector."""

    @staticmethod
    @abstractmethod
    def server_side(options: Any) -> ServerSide:
        """Return the part of the rule that runs on the parameter server."""

    @abstractmethod
    def exchange_with_server(self, number: int, vector: torch.Tensor) -> None:
        """Call `push_pull` for parameter vector `number`, and change `vector` in place.

        Args:
            vector: on the CPU, float32 or float64.
        """

    @property
    def description(self) -> str:
        if self.comm.size == 1:
            return super().description
        if not self.groups.servers and self.groups.one_host:
            return "a parameter server in shared memory"
        count = self.groups.servers
        if not count:
            where = "worker 0"
        elif count == 1:
            where = "a server"
        else:
            where = f"{count} servers"
        return f"messages to {where} in {self.exchange.codec}"

    def update(self, replica: Replica, step_input: StepInput) -> None:
        """Run this worker's local optimizer step, before any exchange with the server."""
        self.local_step(replica, step_input)

    def start(self, replica: Replica) -> None:
        super().start(replica)
        if self.comm.size == 1:
            self.warnings.append(
                f"{self.name} is equivalent to plain SGD when there is only one worker"
            )
        else:
            from arignote.exchange.servers import remote as remote_server

            self._servers = remote_server.open_parameter_servers(
                self.groups,
                [host_of(vector) for vector in replica.parameters],
                {"name": self.name, "options": self.options.model_dump()},
                self.server_side(self.options),
                self.exchange.codec,
            )
        self.adopt(replica)

    def adopt(self, replica: Replica) -> None:
        self._write([host_of(vector) for vector in replica.parameters])

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        """Write replaced weights to the server. Other workers' concurrent updates may be lost."""
        if self._servers:
            weights = [server.read() for server in self._servers]
            replaced.write(weights, starts)
            for server, vector in zip(self._servers, weights, strict=True):
                server.write(vector)

    def _write(self, vectors: Sequence[torch.Tensor], row: int = 0) -> None:
        """Write worker 0's `vectors` to the server's weights or state. All ranks call this."""
        if self.comm.rank == 0:
            for server, vector in zip(self._servers, vectors, strict=False):
                server.write(vector, row)
        self.comm.synchronize(_WHAT)

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        self.update(replica, step_input)
        if self._servers and self.steps % self.options.period == 0:  # type: ignore[attr-defined]
            for number, vector in enumerate(replica.parameters):
                host = host_of(vector)
                self.exchange_with_server(number, host)
                if host.data_ptr() != vector.data_ptr():
                    # `host_of` has made a copy, on another device or in another dtype.
                    vector.copy_(host)
            self.recorder.exchanges += 1
            self.recorder.end("comm")
        replica.publish_parameters()
        self.recorder.end("calc")
        return step_input.alone()

    def push_pull(
        self,
        number: int,
        numbers: Sequence[float],
        push: Push,
        pull: Pull,
        fused: Pull | None = None,
    ) -> int:
        """Call `ParameterServer.push_pull` for parameter vector `number`; return the staleness."""
        what = f"the exchange with the parameter server at step {self.steps}"
        done = self._servers[number].push_pull(numbers, push, pull, what, fused)
        self.recorder.sent(done.wire_bytes)
        self.recorder.note("staleness", done.staleness)
        if done.server_load is not None:
            self.recorder.note("server_load", done.server_load)
        return done.staleness

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """Temporarily load the parameter server's weights into the model."""
        with restored(replica, replica.parameters):
            self._read_into(replica)
            # The server has no buffers, so those are averaged over the workers.
            with self._worker_means.mean(replica, ()):
                yield

    def _read_into(self, replica: Replica) -> None:
        """Load the parameter server's weights into the model. All ranks must call this."""
        for vector, weights in zip(replica.parameters, self._read(everywhere=True), strict=False):
            vector.copy_(weights)
        replica.publish_parameters()

    def _read(self, *, everywhere: bool, row: int = 0) -> list[torch.Tensor]:
        """Return one row of the server's storage (0 is the weights). All ranks must call this.

        Unless `everywhere` is set, only worker 0 reads it, and other workers get an empty list.
        """
        # The two barriers keep every worker from pushing while another one reads.
        self.comm.synchronize(_WHAT)
        weights = []
        if everywhere or self.comm.rank == 0:
            weights = [server.read(row) for server in self._servers]
        self.comm.synchronize(_WHAT)
        return weights

    def finish(self, replica: Replica) -> None:
        """End training: load the server's final weights into the model and disconnect."""
        self._read_into(replica)
        super().finish(replica)
        for server in self._servers:
            server.close()
        self._servers = ()

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "server": self._read(everywhere=False)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._write(state["server"])


def serve(groups: ProcessGroups) -> None:
    """Run this process as a parameter server until the workers have finished."""
    from arignote.exchange.servers import remote as remote_server

    def find(description: Any, codec: str) -> tuple[ServerSide, Codec]:
        rule = RULES.load(description["name"])
        options = rule.options_type(**description["options"])
        return rule.server_side(options), CODECS.load(codec)()

    remote_server.serve(groups, find)
