"""A "warm" process, which imports torch once and then forks for each request from the pool.

Nothing of Arignote is imported with torch, so each fork imports it in its own order and
environment. The warm processes for `tests/ssh` import Arignote's launcher or agent instead.
"""

import gc
import marshal
import os
import select
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from warm_start import program, stub

_LIBRARIES = """
numpy.random torch torch.fx.experimental.symbolic_shapes numba
pydantic.main pydantic.fields pydantic.types PIL.Image click cloudpickle statistics
"""
"""Excludes `torch._dynamo`, which caches the collectives and must be imported after our patches."""
_OF_FRAMEWORKS = """
transformers huggingface_hub.hf_api scipy.optimize scipy.signal scipy.stats pandas pyarrow.parquet
jinja2.sandbox fsspec
"""
"""Dependencies of Lightning and the Trainer that keep no references to functions we patch."""
_OF_LAUNCHER = """
arignote.cli arignote.config.load arignote.ssh.run arignote.launch_common.recording
arignote.launch_common.script_rule arignote.launch_common.torchrun email.policy
cryptography.x509 cryptography.hazmat.primitives.serialization encodings.idna
cryptography.hazmat.backends.openssl
"""
_WITHOUT_TORCH = {"launcher": _OF_LAUNCHER, "agent": "arignote.ssh.host.agent"}
_SOURCE = Path(__file__).resolve().parents[4] / "src"
_AUTOLOAD = "TORCH_DEVICE_BACKEND_AUTOLOAD"


class _Sought(set):
    """An import hook that records the name of every module that is looked up, found or not."""

    def find_spec(self, name, path=None, target=None):
        self.add(name)


def _import_torch(uses_frameworks):
    os.environ[_AUTOLOAD] = "0"
    for name in _LIBRARIES.split():
        import_module(name)
    for name in _OF_FRAMEWORKS.split() if uses_frameworks else ():
        if find_spec(name.partition(".")[0]):
            import_module(name)
    # Numba imports the rest of itself when it first compiles a function.
    import_module("numba").njit(lambda: 0)()


def _import_arignote(role):
    del sys.modules["torch._dynamo"]  # The placeholder from `sitecustomize.py`.
    sys.path.insert(0, str(_SOURCE))
    for name in _WITHOUT_TORCH[role].split():
        import_module(name)


def _import_libraries(role, uses_frameworks):
    sought = _Sought(sys.modules.keys() - {"__main__", "sitecustomize", "warm_start"})
    sys.meta_path.insert(0, sought)
    gc.disable()
    if role == "torch":
        _import_torch(uses_frameworks)
    else:
        _import_arignote(role)
    sys.meta_path.remove(sought)
    # Otherwise a collection in a fork would copy all pages.
    gc.freeze()
    gc.enable()
    return sought


def serve(role, uses_frameworks):
    """Fork for each request until the pool closes. Only the forks return, with their request."""
    stub.is_warm = True
    pool = stub.open_process(os.getppid())
    del sys.path[0]
    sought = _import_libraries(role, uses_frameworks)
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            channels = socket.recv_fds(requests, 1, 1)[1]
            if not channels:
                os._exit(0)
            if not os.fork():
                break
            os.close(channels[0])
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
    # An error before the answer closes the channel, and the stub starts cold.
    channel = socket.socket(fileno=channels[0])
    message, files, _, _ = socket.recv_fds(channel, stub.MESSAGE_BYTES, stub.MOST_FILES)
    request = marshal.loads(message)
    stub_process, parent, *files = files
    program.enter_namespaces(request, stub_process)
    os.chdir(request["folder"])
    if program.would_import_others(request, sought):
        os._exit(0)
    # The monitor has the pool's process ids, which may not be those of the stub's namespace.
    entry = f"{request['namespaces']['pid']} {request['pid']} "
    if pid := os.fork():
        try:
            for file in files:
                os.close(file)
            code = _monitor(pid, request, parent, owners=[stub_process, pool])
            for path in Path(request["pool"]).iterdir():
                if path.name.startswith(entry):
                    path.unlink()
            channel.send(str(code).encode())
        finally:
            os._exit(0)
    Path(request["pool"], f"{entry}{os.getpid()} {stub.start_of('self')}").touch()
    program.take_place(request)
    socket.send_fds(channel, [b"."], [stub.open_process(os.getpid())])
    channel.close()
    program.take_files(dict(zip(request["files"], files, strict=True)))
    return request


def _monitor(pid, request, parent, owners):
    """Return the exit code of the fork, which is killed if one of its `owners` ends first."""
    fork = stub.open_process(pid)
    ended = select.select([fork, parent, *owners], [], [])[0]
    is_orphan = ended == [parent]
    if is_orphan:
        # The fork may have asked for a signal at its parent's death. So its real parent ends too.
        if os.fork():
            os._exit(0)
        ended = select.select([fork, *owners], [], [])[0]
    if fork not in ended:
        with suppress(ProcessLookupError):
            # Launchers give a worker a process group in order to kill all of it.
            if request["leads_group"] and not is_orphan:
                os.killpg(pid, signal.SIGKILL)
        with suppress(ProcessLookupError):
            stub.signal_process(fork, signal.SIGKILL)
    # Nobody reads the exit code of an orphan.
    return 0 if is_orphan else os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
