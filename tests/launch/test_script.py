"""`run_script`: output, exit code and errors of a user's script."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from arignote.base.errors import ArignoteError
from arignote.config.settings import Launch
from arignote.launch.command import prepare
from arignote.launch.script import run_recorded, run_script


def run(tmp_path, text, *arguments):
    script = tmp_path / "script.py"
    script.write_text(text)
    launched = prepare(Launch(), [sys.executable, str(script), *arguments])
    return run_script(Launch(), launched)


def test_output_and_exit_code_pass(tmp_path, capsys):
    text = "import sys; print(sys.argv[1:]); print('e', file=sys.stderr); sys.exit(5)"
    assert run(tmp_path, text, "a", "-n") == 5
    assert capsys.readouterr() == ("['a', '-n']\n", "e\n")


def test_a_killed_script(tmp_path):
    killed = r"^a worker was killed by SIGKILL\. All other processes were terminated\."
    with pytest.raises(ArignoteError, match=killed + "$"):
        run(tmp_path, "import os; os.kill(os.getpid(), 9)")
    with pytest.raises(ArignoteError, match=killed + " Add --restarts N to restart the script"):
        loads = "from arignote.base import control; control.mark(control.LOADED)"
        run(tmp_path, f"{loads}; import os; os.kill(os.getpid(), 9)")


@pytest.mark.parametrize("here", [False, True], ids=["on other hosts", "before it has joined"])
def test_a_killed_script_starts_again(tmp_path, capsys, here):
    script = tmp_path / "script.py"
    script.write_text(
        "import os, pathlib\n"
        "try: pathlib.Path(__file__ + '.killed').touch(exist_ok=False)\n"
        "except FileExistsError: print('finished')\n"
        "else: os.kill(os.getpid(), 9)"
    )
    settings = Launch(restarts=1)
    launched = replace(prepare(settings, [sys.executable, str(script)]), here=here)
    assert run_script(settings, launched) == 0
    assert capsys.readouterr().out == "finished\n"


def test_a_report(tmp_path):
    text = (
        "from arignote.base import failure\nfrom arignote.base.errors import UserError\n"
        "failure.report_and_exit(UserError('no such thing'), 0)"
    )
    with pytest.raises(ArignoteError, match=r"^no such thing$") as caught:
        run(tmp_path, text)
    assert caught.value.exit_code == 2


def test_the_hosts_keep_their_order_without_a_shared_folder(tmp_path, monkeypatch):
    # The script may keep its own checkpoint on the host of worker 0.
    started, settings = [], Launch(workers=2, hosts=["b:1", "a:1"])
    monkeypatch.setattr("arignote.launch.hostcheck.is_here", lambda host: host == "a")
    monkeypatch.setattr("arignote.launch.hostcheck._may_see", lambda *_: False)
    monkeypatch.setattr("arignote.launch.script.prepare_script", lambda *_: None)
    monkeypatch.setattr(
        "arignote.launch.script.run_script", lambda one, *_, **__: started.append(one)
    )
    run_recorded(settings, prepare(Launch(), []), tmp_path, "none", ["train.py"])
    assert started == [settings]
