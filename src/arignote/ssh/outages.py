"""Wait out network outages, and decide when an unresponsive host is lost.

    silence   10 s   new ssh logins start to check whether the agent is alive (`probe.py`)
              20 s   the launcher warns that the host is not responding
             limit   the host is declared lost, unless a recent login found its agent
     limit + 130 s   the agent, ssh and the tunnel give up

The limit is `launch.start_timeout_seconds`, and the agent is our helper process on the host. TCP
recovers by itself, but it retransmits with exponential backoff of up to two minutes. A connection
may stay silent that long after the network is back, which only a new login can detect. If a second
outage swallows the retransmission, the silence continues, so both outages count as one.
"""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Callable
from functools import partial

from arignote.ssh.channel import SILENT_SECONDS
from arignote.ssh.connection import AgentConnection
from arignote.ssh.probe import Probe, ProbeResult

PAUSE_SECONDS = 130.0
"""TCP's longest retransmission interval, plus a margin."""
CTRL_C_SECONDS = 5.0
"""How long to wait for an unresponsive host after Ctrl-C."""
_PROBE_SECONDS = 10.0
"""The interval between probe logins. `ufw limit` blocks the sixth login within 30 s."""
_LOGIN_SECONDS = 20.0
_LAST_LOGIN_SECONDS = 5.0
"""The time for the last probe login, before the connection itself times out."""
_LOOK_SECONDS = 0.2


class Watch:
    """Monitors one connection, and probes its host with new ssh logins when it stops responding.

    Args:
        limit_seconds: how long the host may be unreachable.
        probe: a function that starts a new ssh login.
    """

    def __init__(
        self,
        connection: AgentConnection,
        limit_seconds: float,
        probe: Callable[[], Probe],
        say: Callable[[str], None],
    ) -> None:
        self.connection, self._limit, self._new_probe = connection, limit_seconds, probe
        self._say = say
        self._probe: Probe | None = None
        self._begin_anew()

    def _begin_anew(self) -> None:
        self.close()
        self._seconds = self._probed_at = 0.0
        self._deadline = self._limit
        self._found = ProbeResult.NO_ANSWER
        self._was_away = False

    def look(self, seconds: float, most_seconds: float = math.inf) -> None:
        """Check an unresponsive host, and decide whether to warn, probe it or give up.

        The host has been silent for `seconds`. After `most_seconds`, it is always declared lost.
        """
        name = self.connection.name
        if seconds < self._seconds:
            if self._seconds >= SILENT_SECONDS:
                self._say(
                    f"{name} is responding again after {self._seconds:g} s. Training may take up "
                    "to two more minutes to resume, because TCP retransmits with exponential "
                    "backoff."
                )
            self._begin_anew()
        if self._seconds < SILENT_SECONDS <= seconds < most_seconds:
            self._say(
                f"{name} has not responded for {SILENT_SECONDS:g} s. Waiting up to {self._limit:g} "
                "s in total for it to come back (launch.start_timeout_seconds). Press Ctrl-C to "
                "stop."
            )
        self._seconds = seconds
        if seconds >= most_seconds:
            self.connection.give_up(f"{name} is not responding")
        elif (found := self._probed()) is not None:
            self._decide(found)
        self.connection.away_seconds = seconds if self._found is ProbeResult.NO_ANSWER else 0.0

    def close(self) -> None:
        """Cancel the probe login, if one is in progress."""
        if self._probe is not None:
            self._probe.close()
            self._probe = None

    def _probed(self) -> ProbeResult | None:
        """Start a probe login if one is due, and return its result once it has finished."""
        if self._probe is None:
            # Repeated authentication failures could get the local host banned.
            pause = math.inf if self._found is ProbeResult.REFUSED else _PROBE_SECONDS
            if self._seconds < min(self._probed_at + pause, self._deadline):
                return None
            self._probed_at = self._seconds
            try:
                self._probe = self._new_probe()
            except OSError:
                return ProbeResult.NO_ANSWER
        found = self._probe.poll()
        # The final probe must start after the deadline, since the network may just have recovered.
        is_early = self._probed_at < self._deadline <= self._seconds
        if found is None and self._seconds < self._probed_at + _LOGIN_SECONDS and not is_early:
            return None
        self.close()
        return found or ProbeResult.NO_ANSWER

    def _decide(self, found: ProbeResult) -> None:
        name = self.connection.name
        # Even a rejected login shows that the network is back.
        is_back = found in (ProbeResult.ALIVE, ProbeResult.REFUSED)
        if is_back and self._found is ProbeResult.NO_ANSWER:
            self._deadline = max(self._deadline, self._seconds + PAUSE_SECONDS)
        if is_back and self._was_away and self._probed_at >= self._deadline:
            # An outage that is too short for the probes to notice can swallow a retransmission.
            latest = self._limit + PAUSE_SECONDS - _LAST_LOGIN_SECONDS
            self._deadline = max(self._deadline, latest)
        self._was_away |= found is ProbeResult.NO_ANSWER
        self._found = found
        why = f"{name} has not responded for {self._deadline:g} s"
        if found is ProbeResult.GONE:
            why = (
                f"the ssh connection to {name} was lost and the Arignote processes on that host "
                "are gone"
            )
            self.connection.give_up(f"{why} (it may have rebooted)", has_ended=True)
        elif self._probed_at >= self._deadline:
            hint = ", although it accepts new ssh logins (an IP address may have changed)"
            self.connection.give_up(why + (hint if found is ProbeResult.ALIVE else ""))


class Outages:
    """Monitors all host connections for network outages in a background thread.

    Monitoring lasts from the first start of the workers until `close`.

    Args:
        asked: the stop signals received so far.
        say: a thread-safe function that prints a message.

    Attributes:
        patience_seconds: the timeout for the agents, the ssh connections and the tunnels.
    """

    def __init__(
        self, start_timeout_seconds: float, asked: list[int], say: Callable[[str], None]
    ) -> None:
        self._limit = max(start_timeout_seconds, SILENT_SECONDS)
        self.patience_seconds = self._limit + PAUSE_SECONDS
        self._asked, self._say = asked, say
        self._watches: dict[str, Watch] = {}
        self._is_over = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def outlast(self, connection: AgentConnection) -> None:
        """Extend a connection's timeouts to survive outages, and start monitoring it.

        This method is thread-safe.
        """
        if connection.channel.patience_seconds == self.patience_seconds:
            return
        agent = connection.agent.process.outlast(self.patience_seconds)
        connection.channel.patience_seconds = self.patience_seconds
        connection.calls.outage_seconds = self.patience_seconds
        probe = partial(Probe, connection.name, agent, is_remote=connection.is_remote)
        with self._lock:
            self._watches[connection.tag] = Watch(connection, self._limit, probe, self._say)
            if self._thread.ident is None:
                self._thread.start()

    def close(self) -> None:
        """Stop the monitoring thread and cancel any probe logins."""
        self._is_over.set()
        with self._lock:
            while self._watches:
                self._watches.popitem()[1].close()

    def _run(self) -> None:
        looked_at = time.monotonic()
        while not self._is_over.wait(_LOOK_SECONDS):
            before, looked_at = looked_at, time.monotonic()
            if looked_at - before >= SILENT_SECONDS:
                self._say(
                    f"the launcher resumed after being suspended for {looked_at - before:.0f} s. "
                    "The remote hosts wait for a suspended launcher for up to "
                    f"{self.patience_seconds:g} s."
                )
            with self._lock:
                self._look()

    def _look(self) -> None:
        # A scheduler's signal asks the script to save, which deserves more time than Ctrl-C.
        most = SILENT_SECONDS if self._asked else math.inf
        most = CTRL_C_SECONDS if signal.SIGINT in self._asked else most
        for tag, watch in list(self._watches.items()):
            if watch.connection.is_open:
                watch.look(watch.connection.channel.silent_seconds, most)
            else:
                self._watches.pop(tag).close()
