"""The terminal of a run over ssh reads as that of one machine."""

import json

import pytest

from arignote.ssh.cause import Failure, FailureKind, first_cause
from arignote.ssh.console import Console
from arignote.ssh.tracebacks import error_in


def traceback(error, prefix=""):
    lines = ["Traceback (most recent call last):", '  File "a.py", line 1', "    f()", error]
    return "".join(f"{prefix}{line}\n" for line in lines)


def shown(capsys, descriptor, *events):
    """Each event is a rank with its text, or the seconds that pass."""
    now = [0.0]
    console = Console(lambda: now[0])
    for event in events:
        if isinstance(event, tuple):
            console.printed("b", event[0], descriptor, event[1].encode())
        else:
            now[0] += event
        console.refresh()
    console.finish(lambda host, rank: True)
    return "".join(capsys.readouterr()).replace(" on b", "")


@pytest.mark.parametrize("descriptor", [1, 2])
@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([(1, "all\nown\n"), 1, (0, "all\n"), (2, "all\nown\n")], "all\n[worker 1] own\n"),
        ([(0, "10:00:01,5 go\n"), (1, "10:00:02,7 go\n")], "10:00:01,5 go\n"),
        ([(0, "again\n"), (1, "again\n" * 2)], "again\n[worker 1] again\n"),
        ([(1, "a\n"), 2, (0, "a\n"), (1, "b\n"), 2, (0, "b\n")], "a\nb\n"),
        ([(0, traceback("AError", "[rank0]: ")), (1, traceback("AError", "[rank1]: "))], None),
        (
            [(0, traceback("AError")), (1, traceback("BError"))],
            traceback("AError") + traceback("BError", "[worker 1] "),
        ),
    ],
)
def test_repeated_lines_appear_once(capsys, descriptor, events, expected):
    assert shown(capsys, descriptor, *events) == (expected or events[0][1])


def test_a_late_worker_0_repeats_no_warning(capsys):
    events = (1, "line\n"), 10, (0, "line\n")
    assert shown(capsys, 2, *events) == "[worker 1] line\n"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (traceback("KeyError: 1", "[rank1]: ") + "general advice\n", "KeyError: 1"),
        (traceback("\x1b[1;35mOSError\x1b[0m: 1").replace("\n", "\r\n"), "OSError: 1"),
        (traceback("KeyError: 1") + traceback("subprocess.CalledProcessError: 1"), "KeyError: 1"),
        (traceback("KeyError: caught") + "step\n" * 50, ""),
        ("usage: a.py\na.py: error: no --lr\n", "a.py: error: no --lr"),
        ("a warning\n", ""),
    ],
)
def test_the_error_in_a_workers_last_words(text, error):
    assert error_in(text) == error


def test_a_lost_connection_is_no_cause_although_it_comes_first_with_the_same_code():
    effect = Failure(
        "a", FailureKind.ENDED, 1, 0, why="RuntimeError: [gloo/pair.cc] Connection closed by"
    )
    cause = Failure("b", FailureKind.ENDED, 1, 1, why="KeyError: 1")
    assert first_cause([effect, cause], "ab") == cause


def test_an_error_of_all_workers_blames_no_host_even_if_worker_0_is_slow(site):
    _, err = site.run("meet('all'); rank or time.sleep(1.5); open(Path('x').resolve())", code=1)
    last = err.splitlines()[-1]
    assert err.count("Traceback") == 1 and "[worker 1" not in err
    assert "every host" in last and "FileNotFoundError" in last and "me@b" not in last


def test_the_last_line_has_the_error_of_the_worker_that_failed_first(site):
    script = "meet('all'); rank and {}['first']; time.sleep(0.5); raise OSError('later')"
    _, err = site.run(script, code=1)
    assert err.endswith("worker 1 on me@b exited with code 1: KeyError: 'first'\n")


def test_a_report_of_all_workers_blames_no_host_and_ends_with_its_cause(site):
    message = traceback("RuntimeError: the cause") + "Set DEBUG=1 to see more.\n"
    report = {"host": "", "exit_code": 1, "message": message, "expected": False}
    script = f"""
import json
meet("all"), rank or time.sleep(0.5), os.chdir(os.environ["ARIGNOTE_CONTROL"])
write("new", json.dumps(json.loads({json.dumps(report)!r}) | {{"rank": rank}}))
os.rename("new", "failure.json"), sys.exit(1)
"""
    _, err = site.run(script, code=1)
    assert "the same error on every host" in err and "worker 1" not in err
    assert err.endswith("arignote: error: RuntimeError: the cause\n")


def test_workers_that_have_trained_alone_get_the_last_line(site):
    script = "write('model', str(rank)); rank and write(os.environ['ARIGNOTE_CONTROL'] + '/alone')"
    assert "did not train together" in site.run(script)[1].splitlines()[-1]
