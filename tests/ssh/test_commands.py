"""Any command as a worker, over the stand-in for ssh. `test_nested.py` has real launchers."""

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from arignote.ssh import command

SHOW = "import os, sys; print('worker', os.environ['RANK'], *sys.argv[1:])\n"
FILES = {
    "train.py": SHOW,
    "train": SHOW,
    "marked": f"#!/nowhere/python3\n{SHOW}",
    "by_uv": f"#!/usr/bin/env -S uv run --script\n{SHOW}",
    "train.sh": '#!/bin/sh -e\npython train.py "$@"\n',
    "start": '#!/moved/sh\nexec python -m train "$@"\n',
}


@pytest.fixture
def start(site):
    """Start `arignote run` with these words on two hosts."""
    for name, text in FILES.items():
        (site.project / name).write_text(text)

    def start(*words, hosts="localhost,me@b"):
        ours = [sys.executable, "-m", "arignote", "run", "--set=launch.launcher=ssh"]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        words = [*ours, f"--hosts={hosts}", *words]
        return subprocess.Popen(words, cwd=site.project, env=site.environment, text=True, **pipes)

    return start


def finish(site, process, code=0):
    with process:
        try:
            out, err = process.communicate()
        finally:
            process.kill()
    assert process.returncode == code, f"{out}\n{err}"
    assert not site.processes() and not list(site.temporary.iterdir())
    return out + err


@pytest.mark.parametrize(
    "words",
    [
        *(["train"], ["marked"], ["by_uv"], ["-m", "train"], ["python", "-m", "train"]),
        *(["python3", "train.py"], [sys.executable, "-B", "train.py"]),
        *(["train.sh"], ["./start"], ["sh", "train.sh"]),
    ],
    ids=lambda words: " ".join(Path(word).name for word in words),
)
def test_each_kind_of_command_runs_on_both_hosts(site, start, words):
    output = finish(site, start(*words, "a b", "--hosts"))
    assert "worker 0 a b --hosts" in output and "worker 1 a b --hosts" in output
    assert "once per worker" not in output


def other_python(site):
    """Return the folder of the commands of an environment that only `b` uses."""
    prefix = site.homes / "b/env"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", prefix], check=True)
    ours = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    (next(prefix.glob("lib/*/site-packages")) / "ours.pth").write_text(ours)
    return prefix / "bin"


@pytest.mark.parametrize("name", ["pytest", str(Path(sys.executable).with_name("pytest"))])
def test_a_console_command_is_found_beside_the_python_of_each_host(site, start, name):
    commands = other_python(site)
    python = f"--set=launch.python={commands}/python"
    assert "the command 'pytest' was not found on me@b. Install it" in finish(
        site, start(python, name), code=2
    )
    (commands / "pytest").write_text("#!/moved/python\nimport sys; print('in', sys.prefix)")
    (commands / "pytest").chmod(0o755)
    output = finish(site, start(python, name, "--version"))
    assert f"[worker 1 on me@b] in {commands.parent}" in output
    assert f"pytest {pytest.__version__}" in output


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["trl", "sft"], "a script or command named 'trl'. Check the spelling"),
        (["./none.sh"], "cannot find the script './none.sh'"),
        (["python"], "no script was passed to python"),
        (["python", "-m", "none"], "cannot find the module 'none'"),
        (["A=1", "train.py"], "`env`"),
        (["odd"], "cannot execute 'odd'. Check the interpreter in its shebang line"),
        (["--set=launch.launcher=mpirun", "train.sh"], "can only be launched over ssh"),
    ],
)
def test_a_command_that_cannot_start_gets_one_line(site, start, words, error):
    (site.project / "odd").write_text("#!/bin/none\n$x")
    output = finish(site, start(*words), code=2)
    assert error in output and output.count("\n") == 1


def test_a_shell_script_that_runs_twice_on_a_host_gets_a_line(site, start):
    output = finish(site, start("train.sh", hosts="localhost,me@b:2"))
    assert output.count("runs once per worker, so 2 copies will run in parallel on me@b") == 1


def test_the_users_own_sitecustomize_runs(site, start):
    site.customize("import builtins; builtins.own = 'mine'")
    (site.project / "train.py").write_text(f"import sys; sys.argv.append(own)\n{SHOW}")
    output = finish(site, start("train.sh"))
    assert "worker 0 mine" in output and "worker 1 mine" in output


def test_an_address_that_the_shell_exports_gives_way(site, start):
    (site.project / "train.sh").write_text("#!/bin/sh\nMASTER_PORT=1 python train.py $MASTER_PORT")
    (site.project / "train.py").write_text(
        "import os, sys; assert os.environ['MASTER_PORT'] == sys.argv[1]\n"
        "assert os.environ['ARIGNOTE_STARTED'] == str(os.getpid())"
    )
    assert finish(site, start("train.sh")).count("starting 2 workers") == 1


def test_a_pipe_in_a_shell_script_ends_quietly(site, start):
    (site.project / "train.sh").write_text("#!/bin/sh\nwhile :; do echo 1; done | read one")
    assert "error" not in finish(site, start("train.sh"))


@pytest.mark.parametrize("redirect", ["", "> training.log 2>&1"])
def test_an_error_that_was_redirected_points_to_the_log(site, start, redirect):
    (site.project / "train.py").write_text("print('oops'")
    (site.project / "train.sh").write_text(f"#!/bin/sh\npython train.py {redirect}\n")
    output = finish(site, start("train.sh"), code=1)
    assert ("look for the error in the log file" in output) == bool(redirect)


@pytest.mark.parametrize("code", [3, 137])
def test_an_exit_code_passes_through_the_shell_without_a_restart(site, start, code):
    (site.project / "train.py").write_text(f"import os; exit({code} * int(os.environ['RANK']))")
    output = finish(site, start("--restarts=1", "train.sh"), code=code)
    assert f"exited with code {code}" in output and "restart" not in output


def test_a_script_that_is_killed_below_a_shell_starts_again(site, start):
    (site.project / "train.py").write_text(
        "import os\nif os.environ['RANK'] + os.environ['TORCHELASTIC_RESTART_COUNT'] == '10':\n"
        "    os.kill(os.getpid(), 9)"
    )
    assert "worker 1 on me@b was killed by SIGKILL" in finish(
        site, start("--restarts=1", "train.sh")
    )


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 0)])
def test_a_request_to_stop_reaches_the_script_below_a_shell(site, start, wait_until, number, code):
    (site.project / "train.py").write_text(
        "import os, signal, sys, time\nfrom pathlib import Path\n"
        "signal.signal(signal.SIGUSR1, lambda *_: sys.exit())\n"
        "try:\n    Path(os.environ['HOMES'], 'ready' + os.environ['RANK']).touch()\n"
        "    time.sleep(3600)\nfinally:\n    Path('saved' + os.environ['RANK']).touch()"
    )
    process = start("train.sh")
    wait_until(lambda: len(list(site.homes.glob("ready*"))) == 2, "the workers' start")
    process.send_signal(number)
    finish(site, process, code)
    assert {"saved0", "saved1"} <= set(site.files())


def test_a_torchrun_without_arignote_gets_a_warning(site, start):
    prefix = site.homes / "bare"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", prefix], check=True)
    (site.project / "find.py").write_text(
        "from importlib.util import find_spec; find_spec('torch.distributed.run')"
    )
    output = finish(site, start(f"{prefix}/bin/python", "find.py"))
    assert f"runs in the environment {prefix}, where Arignote is not installed" in output


def test_a_script_without_a_first_line_runs_under_bash_if_it_is_named_so(tmp_path):
    (script := tmp_path / "train.sh").write_text("echo 1")
    assert command.find([str(script)], os.defpath) == [
        *(shutil.which("bash", path=os.defpath), str(script))
    ]
