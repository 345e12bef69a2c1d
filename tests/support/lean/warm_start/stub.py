"""The fork server's client, which lets a preloaded fork run this interpreter's program.

The original process, called the stub, then only forwards signals and the exit code. Every test
process imports this module, so it keeps its imports light.
"""

import marshal
import os
import re
import signal
import socket
import sys
from contextlib import suppress
from functools import wraps
from importlib.machinery import PathFinder

SOCKET = "warm-start.socket"
"""The socket in the pool's directory. Launchers pass it to other hosts through PYTHONPATH."""
MESSAGE_BYTES = 1 << 17
MOST_FILES = 250
_NAMESPACES = ("net", "uts", "ipc", "pid", "mnt", "time")

_MODULES = r"torch\.|arignote\.(trainer|launch\.forkserver\.server|tools\.(bench|doctor))"
"""These import torch. Our launcher does not, so it keeps its terminal and its process group."""
_LEADS_TO_TORCH = (
    r"torch|import arignote|arignote\.(?!base|cli|launch|ssh)|runpy|composed|spawn_main|standby"
)
"""Words in a program that make a fork worthwhile. A wrong guess only costs time."""
_READ_AT_IMPORT = (
    r"PYTHON(?!PATH|DONTWRITE)|LANG$|LC_|LD_|MALLOC_|GLIBC_|G?OMP_|MKL_|OPENBLAS_|NPY_|NUMBA_|ATEN_"
    r"|PYTORCH_|TORCH_(?!NCCL_|DEVICE_BACKEND_AUTOLOAD)"
)
"""Environment variables that are read at startup or import time and cannot be changed later."""
_NEEDS_COLD_START = rf"""environ\b.*["']({_READ_AT_IMPORT})|killpg"""
_FRAMEWORKS = r"transformers|lightning"
_READ_BY_FRAMEWORKS = r"HF_|HUGGING|TRANSFORMERS_|USE_|TQDM_|XDG_CACHE_HOME"
"""The variables that the frameworks' libraries read when they are imported."""
_RANKS = ("RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
"""Linux system call numbers, needed because conda's Python has no wrappers for them."""

is_warm = False
"""Whether this is a warm process or a fork of one."""


def find_pool():
    """Return the fork server's directory from PYTHONPATH, or None if there is none."""
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return next((one for one in folders if os.path.exists(f"{one}/{SOCKET}")), None)


def hand_over():
    """Run this process's program in a fork and exit with its status, or return if forking fails."""
    pool = find_pool()
    if pool is None:
        return
    if "psutil" in sys.modules:
        show_forks(sys.modules["psutil"], pool)
    else:
        sys.meta_path.insert(0, _ShowForks(pool))
    if not is_warm and (program := _program_to_fork()):
        _hand_over(pool, "torch", program)


def hand_over_without_torch(pool, role):
    """Like `hand_over`, for the "launcher" or an "agent" of a run over the fake ssh."""
    if not is_warm and not any(map(os.isatty, range(3))):
        _hand_over(pool, role, "")


def _hand_over(pool, role, program):
    files = open_files()
    # Signals stay pending until there is a fork.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as channel:
        fork = _ask(channel, pool, role, program, files, blocked)
        if fork is not None:
            if role != "torch":
                _withdraw(files)
            _stand_in(channel, fork, files if role == "torch" else [])
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _program_to_fork():
    """Return the program's source or module name if it is worth forking and safe to fork, or ""."""
    words = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
    if not words or os.isatty(0):
        return ""
    if words[0] == "-m":
        return words[1] if re.match(_MODULES, words[1]) else ""
    # Short programs that look at `sys.modules` test what is imported.
    if words[0] == "-c" and "sys.modules" not in words[1]:
        text = words[1]
    elif words[0].endswith(".py") and os.path.isfile(words[0]):
        with open(words[0], encoding="utf-8", errors="replace") as file:
            text = file.read()
    else:
        return ""
    is_suited = re.search(_LEADS_TO_TORCH, text) and not re.search(_NEEDS_COLD_START, text)
    return text if is_suited else ""


def _framework_variables(program):
    """Return the environment variables that the frameworks read, or None to not preload them."""
    sets_variable = re.search(rf"""environ\b.*["']({_READ_BY_FRAMEWORKS})""", program)
    # Without HF_HOME, they would read HOME.
    if sets_variable or "HF_HOME" not in os.environ or not re.search(_FRAMEWORKS, program):
        return None
    return {k: v for k, v in os.environ.items() if re.match(_READ_BY_FRAMEWORKS, k)}


def open_files():
    """Return the open file descriptors of this process."""
    numbers = map(int, os.listdir("/proc/self/fd"))
    # One of them was that of the listing.
    return [number for number in numbers if os.path.lexists(f"/proc/self/fd/{number}")]


def _system_call(*numbers):
    import ctypes

    result = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, numbers))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def open_process(pid):
    """Return a pidfd (a file descriptor that refers to a process) for `pid`."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def signal_process(descriptor, number):
    _system_call(_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def _status(*names):
    with open("/proc/self/status") as status:
        return [line for line in status if line.startswith(names)]


def confinement():
    """Return the process attributes that a fork cannot change, such as its cgroup and niceness."""
    with open("/proc/self/cgroup") as cgroup:
        groups = cgroup.read()
    return [sys.prefix, _status("Seccomp", "CapBnd"), groups, namespace("user"), os.nice(0)]


def rights():
    """Return the user's ids and capabilities."""
    return _status("Uid", "Gid", "CapInh", "CapPrm", "CapEff", "CapAmb")


def _plain_user():
    """Return this process's user and group IDs, or None if it has any Linux capabilities."""
    has_none = all(not int(line.split()[1], 16) for line in _status("CapPrm", "CapInh"))
    return (os.getuid(), os.getgid(), os.getgroups()) if has_none else None


def _wrong_clock():
    """Return the preloaded library that skews an emulated host's clock, or empty bytes."""
    with suppress(FileNotFoundError), open("/etc/ld.so.preload") as names:
        if (name := names.read()).endswith("/wrong_clock.so"):
            with open(name, "rb") as library:
                return library.read()
    return b""


def namespace(kind):
    """Return the ID of this process's namespace of the given kind, or "" if it is unsupported."""
    path = f"/proc/self/ns/{kind}"
    return os.readlink(path) if os.path.lexists(path) else ""


def _import_variables():
    """Return the environment variables that affect imports, normalized to share warm processes."""
    variables = {k: v for k, v in os.environ.items() if re.match(_READ_AT_IMPORT, k)}
    if sys.orig_argv[1] == "-u":
        variables["PYTHONUNBUFFERED"] = "1"
    defaults = {"LANG": "C.UTF-8", "LC_CTYPE": "C.UTF-8"}
    defaults["MKL_NUM_THREADS"] = variables.get("OMP_NUM_THREADS")
    return {name: value for name, value in variables.items() if value != defaults.get(name)}


def _describe(pool, role, program, files, blocked):
    import resource

    rank = next((os.environ[name] for name in _RANKS if name in os.environ), "0")
    umask = os.umask(0)
    os.umask(umask)
    limits = [value for name, value in vars(resource).items() if name.startswith("RLIMIT_")]
    return {
        "role": role,
        "import_variables": _import_variables(),
        "writes_bytecode": not sys.dont_write_bytecode,
        "has_odd_rank": rank.endswith(tuple("13579")),
        "framework_variables": _framework_variables(program),
        "confinement": confinement(),
        "rights": rights(),
        "user": _plain_user(),
        "wrong_clock": _wrong_clock(),
        "pool": pool,
        "pid": os.getpid(),
        "leads_group": os.getpgrp() == os.getpid(),
        "executable": sys.executable,
        "command": sys.orig_argv,
        "argv": sys.argv,
        "path": sys.path,
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "files": files,
        "cores": os.sched_getaffinity(0),
        "umask": umask,
        "limits": {limit: resource.getrlimit(limit) for limit in limits},
        "namespaces": {kind: namespace(kind) for kind in _NAMESPACES},
        "blocked": list(map(int, blocked)),
        "ignored": [n for n in range(1, 32) if signal.getsignal(n) == signal.SIG_IGN],
    }


def _ask(channel, pool, role, program, files, blocked):
    """Request a fork from the server and return its pidfd, or None on failure."""
    processes = []
    try:
        for pid in (os.getpid(), os.getppid()):
            processes.append(open_process(pid))
        channel.connect(f"{pool}/{SOCKET}")
        request = marshal.dumps(_describe(pool, role, program, files, blocked))
        if len(request) > MESSAGE_BYTES or len(processes + files) > MOST_FILES:
            return None
        socket.send_fds(channel, [request], processes + files)
        return next(iter(socket.recv_fds(channel, 1, 1)[1]), None)
    except OSError:
        return None
    finally:
        for process in processes:
            os.close(process)


def _withdraw(files):
    """Close all of the stub's files, and erase its environment variables from /proc.

    An agent disconnects by closing a pipe, and it finds other agents by an environment variable.
    """
    import ctypes

    for file in files:
        os.close(file)
    with open("/proc/self/stat", "rb") as stat:
        start, end = map(int, stat.read().rpartition(b")")[2].split()[47:49])
    ctypes.memset(start, 0, end - start)


def _stand_in(channel, fork, files):
    def forward(number, _):
        with suppress(ProcessLookupError):
            signal_process(fork, number)

    # A file must close when the fork closes it. But MPI's launchers take that for the process's
    # end, and would kill the stub before it has its exit code.
    for file in set(files) - {0, 1, 2, int(os.environ.get("PMI_FD", 0))}:
        os.close(file)
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    code = int(channel.recv(16) or -signal.SIGKILL)
    if code < 0:
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def start_of(pid):
    """Return a process's start time in clock ticks, or "" if the process does not exist."""
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()[19].decode()
    return ""


def stubs_by_fork(pool):
    """Map the PID of each fork to the PID of the process that it replaces.

    Forks register themselves in the pool's directory. Start times are compared because an entry may
    outlive its emulated hosts, and later hosts can reuse the same namespace and PIDs.
    """
    ours = namespace("pid")
    names = os.listdir(pool) if os.path.exists(pool) else []
    entries = [name.split() for name in names if name.startswith(ours)]
    return {int(fork): int(stub) for _, stub, fork, start in entries if start == start_of(fork)}


def show_forks(psutil, pool):
    """Patch psutil so that the launcher finds each fork where the replaced process would be."""
    real = psutil._ppid_map
    real_ppid = psutil.Process.ppid

    @wraps(real_ppid)
    def ppid(process):
        stub = stubs_by_fork(pool).get(process.pid)
        return real_ppid(process if stub is None else psutil.Process(stub))

    def parents():
        stubs = stubs_by_fork(pool)
        stubs.pop(os.getpid(), None)  # A fork finds its own children as usual.
        return {pid: stubs.get(pid) or stubs.get(parent, parent) for pid, parent in real().items()}

    psutil._ppid_map = parents
    psutil.Process.ppid = ppid


class _ShowForks:
    """Calls `show_forks` when psutil is imported."""

    def __init__(self, pool):
        self._pool = pool

    def find_spec(self, name, path=None, target=None):
        spec = PathFinder.find_spec(name) if name == "psutil" else None
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_patch(psutil):
                execute(psutil)
                show_forks(psutil, self._pool)

            spec.loader.exec_module = execute_and_patch
        return spec
