"""Wait for a silent host, and decide when it is lost.

    silence   10 s   new logins begin, and look for the agent (`probe.py`)
              20 s   a line names the host
             limit   the host is lost, unless a login has lately found its agent
     limit + 130 s   the agent, ssh and the tunnel give up

TCP resumes by itself, but it doubles its pauses up to two minutes. So a connection may stay silent
for that long after the link is back, and only a new login shows the difference.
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
from arignote.ssh.probe import Found, Probe

PAUSE_SECONDS = 130.0
"""TCP's longest pause, with a margin."""
CTRL_C_SECONDS = 5.0
"""After Ctrl-C, we only wait so long for a silent host."""
_PROBE_SECONDS = 10.0
"""The time between two logins. `ufw limit` refuses the sixth one within 30 s."""
_LOGIN_SECONDS = 20.0
_LOOK_SECONDS = 0.2


class Watch:
    """Follows the silences of one connection.

    Args:
        limit_seconds: how long the host may be away.
        probe: begins a new login.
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
        self._found = Found.NO_ANSWER

    def look(self, seconds: float, most_seconds: float = math.inf) -> None:
        """The host has now been silent for `seconds`. It is lost after `most_seconds` at most."""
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
        self.connection.away_seconds = seconds if self._found is Found.NO_ANSWER else 0.0

    def close(self) -> None:
        """End a login that is under way."""
        if self._probe is not None:
            self._probe.close()
            self._probe = None

    def _probed(self) -> Found | None:
        """Begin a login if one is due, and return what one has just found."""
        if self._probe is None:
            # Many refused logins would get this host banned.
            pause = math.inf if self._found is Found.REFUSED else _PROBE_SECONDS
            if self._seconds < min(self._probed_at + pause, self._deadline):
                return None
            self._probed_at = self._seconds
            try:
                self._probe = self._new_probe()
            except OSError:
                return Found.NO_ANSWER
        found = self._probe.poll()
        # The login that decides must begin after the limit, since the link may just have returned.
        is_early = self._probed_at < self._deadline <= self._seconds
        if found is None and self._seconds < self._probed_at + _LOGIN_SECONDS and not is_early:
            return None
        self.close()
        return found or Found.NO_ANSWER

    def _decide(self, found: Found) -> None:
        name = self.connection.name
        # Even a refusal shows that the link is back.
        if found in (Found.ALIVE, Found.REFUSED) and self._found is Found.NO_ANSWER:
            self._deadline = max(self._deadline, self._seconds + PAUSE_SECONDS)
        self._found = found
        why = f"{name} has not responded for {self._deadline:g} s"
        if found is Found.GONE:
            why = (
                f"the ssh connection to {name} was lost and the Arignote processes on that host "
                "are gone"
            )
            self.connection.give_up(f"{why} (it may have rebooted)", has_ended=True)
        elif self._probed_at >= self._deadline:
            hint = ", although it accepts new ssh logins (an IP address may have changed)"
            self.connection.give_up(why + hint * (found is Found.ALIVE))


class Outages:
    """Watches the connections in a thread, from the first start of the workers until `close`.

    Args:
        asked: the signals that have asked the run to stop.
        say: prints a line from any thread.

    Attributes:
        patience_seconds: how long an agent, ssh and a tunnel wait.
    """

    def __init__(
        self, start_timeout_seconds: float, asked: list[int], say: Callable[[str], None]
    ) -> None:
        self._limit = max(start_timeout_seconds, SILENT_SECONDS)
        self.patience_seconds = self._limit + PAUSE_SECONDS
        self._asked, self._say = asked, say
        self._watches: dict[str, Watch] = {}
        self._silent_at = -math.inf
        self._is_over = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def outlast(self, connection: AgentConnection) -> None:
        """Let both ends of a connection wait for an outage from now on; any thread may call it."""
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

    def has_lately_seen_one(self) -> bool:
        """Return whether an outage may explain that the workers' connections are silent."""
        return time.monotonic() < self._silent_at + SILENT_SECONDS + PAUSE_SECONDS

    def close(self) -> None:
        """End the thread and its logins."""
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
                watch.look(seconds := watch.connection.channel.silent_seconds, most)
                if seconds >= _PROBE_SECONDS:
                    self._silent_at = time.monotonic()
            else:
                self._watches.pop(tag).close()
