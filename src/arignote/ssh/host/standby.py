"""A torchrun that imports torch while the launcher still copies files and finds the way.

The standby then reads its folder, its variables and its arguments from stdin. Until then, it opens
no port and starts no worker.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import runpy
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib.metadata import entry_points
from pathlib import Path
from typing import IO, cast

from arignote.base.env_vars import ADMITTED_VARIABLE
from arignote.base.files import memory_file
from arignote.base.orphans import die_with_parent

_AUTOLOAD = "TORCH_DEVICE_BACKEND_AUTOLOAD"
_READ_EARLY = ("LD_", "PYTHON", "TORCH_")
"""The prefixes of the variables that the loader, Python and `import torch` read."""
# The current folder may have a file called json.py.
_PROGRAM = f"import sys; sys.path[:] = filter(None, sys.path); from {__name__} import main; main()"


class Standby:
    """The agent's handle on a standby process.

    Only the main thread may create one, because the process dies with the thread that started it.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._early = _read_early(environment)
        with os.fdopen(memory_file("log"), "wb") as log:
            self.log = Path(f"/proc/self/fd/{log.fileno()}").open("rb")  # noqa: SIM115
            """The output of the process. Reading it does not move the position of the writer."""
            self.process = subprocess.Popen(
                [sys.executable, "-c", _PROGRAM],
                env={**environment, _AUTOLOAD: "0"},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=die_with_parent,
            )

    def suits(self, environment: Mapping[str, str]) -> bool:
        """Return whether a new process with these variables would import the same modules."""
        return self.process.poll() is None and _read_early(environment) == self._early

    def go(self, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        """Let the process become torchrun in the current folder."""
        # If the process has ended, its exit code and its log say why.
        with suppress(BrokenPipeError), cast("IO[bytes]", self.process.stdin) as pipe:
            pipe.write(json.dumps([str(Path.cwd()), environment, arguments]).encode())

    def dismiss(self) -> None:
        """End a process that has not become torchrun."""
        self.process.kill()
        self.process.communicate()
        self.log.close()


def _read_early(environment: Mapping[str, str]) -> dict[str, object]:
    """Return the variables that act before `go`, with their relative paths made absolute."""
    return {
        name: [*map(os.path.abspath, value.split(os.pathsep))] if name.endswith("PATH") else value
        for name, value in environment.items()
        if name.startswith(_READ_EARLY)
    }


def main() -> None:
    """Import torch, wait for the agent, and run torchrun."""
    has_succeeded = False
    # The run waits for this process, and unloading torch takes long. This handler runs last.
    atexit.register(lambda: has_succeeded and os._exit(0))
    # The imports make no garbage, so looking for it would only delay the workers.
    gc.disable()
    importlib.import_module("torch")
    gc.freeze()
    gc.enable()
    folder, environment, sys.argv[1:] = json.load(sys.stdin)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    # `import torch` normally ends by loading the backends. We have put that off, because our own
    # backend reads from the variables whether the workers use a tunnel.
    if os.environ.get(_AUTOLOAD, "1") == "1":
        for backend in entry_points(group="torch.backends"):
            backend.load()()
    with ExitStack() as stack:
        if ADMITTED_VARIABLE in os.environ:
            from arignote.comm import master_port

            # Only the relay can refuse strangers, so a run without a rule gets one too.
            stack.enter_context(master_port.for_run(may_span_hosts=True))
        runpy.run_module("torch.distributed.run", run_name="__main__", alter_sys=True)
    has_succeeded = True
