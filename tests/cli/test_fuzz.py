"""A fuzzer over command lines, settings files, run folders and specs.

Whatever a user types or names ends with exit code 0, or with 2 and one line on stderr: no
traceback, no hang, bounded memory, nothing left behind. No case starts a process, so none trains.

    ARIGNOTE_FUZZ_CASES=2000 ARIGNOTE_FUZZ_SEED=1 python -m pytest tests/cli/test_fuzz.py
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import resource
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from random import Random

import click
import matplotlib.font_manager  # noqa: F401 - the first time it starts a process
import pytest
from limits import WAIT_SECONDS

from arignote.base.errors import ArignoteError
from arignote.cli import arignote, main
from arignote.config.registry import CODECS, DATA, ROUTES, RULES
from arignote.config.settings import Settings
from arignote.data.base import open_data
from arignote.launch import command

CASES = int(os.environ.get("ARIGNOTE_FUZZ_CASES", "250"))
SEED = os.environ.get("ARIGNOTE_FUZZ_SEED", "0")
BYTES = 2**31
"""What a case may take; memory beyond what this process has before."""

MANIFEST_FILE = "run/checkpoints/step-00000002/manifest.json"
WEIGHTS = b"no tensors"
EPOCH = '{"event": "epoch", "time": 1, "epoch": 1, "step": 2, "loss": 0.5, "seconds": %s}\n'
MANIFEST = {
    "step": 2,
    "workers": 1,
    "files": {
        name: hashlib.sha256(WEIGHTS).hexdigest()
        for name in ("weights.safetensors", "common.safetensors", "worker-00000.safetensors")
    },
}
FILES = {
    "net.py": "class Net:\n    defaults = {'train.epochs': 2, 'run.data': 'digits'}\n",
    "settings.toml": "[run]\nmodel = 'digits-mlp'\nrule = 'bsp'\nseed = 3\n[train]\nepochs = 2\n"
    "balance = true\n[launch]\nworkers = 2\nhosts = ['a:1', 'b:1']\nhostfile = ''\n",
    "hosts": "a slots=2\nb:1\n",
    "run/config.toml": "[run]\nmodel = 'digits-mlp'\ndata = 'digits'\n[train]\nepochs = 2\n"
    + "[recorder]\nverbose = false\n",
    "run/events.jsonl": '{"event": "begin", "time": 0}\n'
    + EPOCH % json.dumps({"calc": 1.0, "sandbox": 0.5, "sync": 0.25, "wait": 0})
    + '{"event": "validation", "time": 2, "step": 2, "loss": 0.5, "accuracy": 0.75}\n',
    "run/summary.json": '{"status": "finished"}',
    MANIFEST_FILE: json.dumps(MANIFEST),
    "run/checkpoints/best.json": '{"name": "step-00000002", "value": 0.25}',
    **{f"run/checkpoints/step-00000002/{name}": WEIGHTS.decode() for name in MANIFEST["files"]},
    "prepared/prepare.json": '{"source": "x", "train": {"done": 8}}',
    "images/train/cat/1.jpg": "no image",
    "text": "some text" * 99,
}
LINES = {
    "train digits-mlp --dry-run": "text",
    "train net.py:Net --dry-run": "net.py",
    "train -c settings.toml --dry-run": "settings.toml",
    "train digits-mlp -n 2 --dry-run --hostfile hosts": "hosts",
    "train --resume run --dry-run": "run/config.toml",
    "train digits-mlp --out run --dry-run": "run/events.jsonl",
    "train digits-mlp --out new --auto-resume --dry-run": "text",
    "run --dry-run -n 2 net.py": "net.py",
    "submit digits-mlp --out run --nodes 1": "run/config.toml",
    "resize run -n 4": "run/config.toml",
    "evaluate run": MANIFEST_FILE,
    "infer run --prompt x": "run/config.toml",
    "infer run text --checkpoint best": "run/checkpoints/best.json",
    "export run out.pt2": MANIFEST_FILE,
    "prepare images out": "images/train/cat/1.jpg",
    "prepare images prepared": "prepared/prepare.json",
    "list models": "text",
    "doctor": "text",
    "doctor --hosts a:1,b:1": "text",
    "doctor --hostfile hosts": "hosts",
    "plot run -o out.svg": "run/events.jsonl",
    "report run -o out.html": "run/events.jsonl",
    "watch run": "run/events.jsonl",
    "bench exchange --dry-run": "text",
    "bench step --dry-run --model digits-mlp": "text",
    "bench loader": "text",
}
"""Command lines, and a file that each reads."""
WRITING = ("plot", "report", "prepare")
"""Commands that may write files."""
PLACES = (
    *(*FILES, "run", "images", "prepared", "fifo", "loop", "none"),
    *("/dev/zero", "/dev/full", "."),
)
NUMBERS = ("0", "1", "2", "-1", "1.5", "99999999999", "1e999", "nan", "9" * 5000, "0x" + "f" * 5000)
HOSTILE = (
    *("", " ", "\n", "a\nb", "x" * 300, "x" * 100_000, "ünï", "\x1b[31m", "\udcff", "'", '"', "%s"),
    *(",", ":", "=", "/", "-", "--", "a:b", "a=b", "a,b", "[" * 5000, "{a=" * 5000, "(" * 5000),
    *("[]", "{}", "[1]", "{a = 1}", '"\\u0000"', '["\\u0000"]', "3\nfoo=4", "true", "null"),
    *("a." * 5000, *(f"{name}{'9' * 5000}" for name in ("a:", "cuda:", "a slots=", "x{0..", "1:"))),
)


LITERALS = (
    *("0", "-1", "1.5", "99999999999", "1e300", "1e999", "NaN", "true", "null", "[]", "{}"),
    *("[1, 2]", '"x"', '""', '"\\u0000"', '"fifo"', '"/dev/zero"', '{"a": 1}', "[" * 99 + "]" * 99),
)
"""Values in JSON, most of them in TOML and Python too."""


def value(random: Random) -> str:
    """Any text that may be given as a value."""
    return random.choice(random.choice((NUMBERS, HOSTILE, PLACES)))


def options(random: Random, keys: list[str]) -> str:
    """`key=value,...`, mostly with one of these keys."""
    chosen = random.choices([*keys, "none"], k=random.randrange(3))
    return ",".join(f"{key}={value(random)}" for key in chosen)


def spec(random: Random, kind: str) -> str:
    """A rule, an exchange, a data set or a setting, mostly with names that exist."""
    if kind == "rule":
        name = random.choice([entry.name for entry in RULES])
        return f"{name}:{options(random, list(RULES.load(name).options_type.model_fields))}"
    if kind == "exchange":
        codec = random.choice([entry.name for entry in CODECS])
        known = CODECS.load(codec).options_type
        route = random.choice([entry.name for entry in ROUTES])
        return f"{route}:{codec},{options(random, list(known.model_fields))}"
    if kind == "data":
        name = random.choice([entry.name for entry in DATA])
        keys = re.findall(r"(\w+)=", DATA.entry(name).summary)
        places = (*PLACES, value(random), "3x8x8,4", "3x99999x99999,4", "2,4")
        return f"{name}:{random.choice(places)},{options(random, keys)}"
    section = random.choice(list(Settings.model_fields))
    key = random.choice(list(type(getattr(Settings(), section)).model_fields))
    return f"{section}.{key}={value(random)}"


def option(random: Random, words: list[str]) -> list[str]:
    """An option that the verb of these words has."""
    command: click.Command = arignote
    for word in words:
        if isinstance(command, click.Group) and word in command.commands:
            command = command.commands[word]
    known = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
    if not known:
        return []
    parameter = random.choice(known)
    name = random.choice(parameter.opts)
    if parameter.is_flag:
        return [name]
    kind = {"assignments": "set", "rules": "rule", "exchanges": "exchange"}.get(
        parameter.name or "", parameter.name or ""
    )
    text = spec(random, kind) if kind in ("rule", "exchange", "data", "set") else value(random)
    return [name, text if random.random() < 0.9 else value(random)]


def damaged(random: Random, text: str) -> bytes:
    """A file's text with one of its values, or a part of it, changed."""
    tokens = list(re.finditer(r"'[^']*'|\"[^\"]*\"|[\w.]+", text))
    token = random.choice(tokens)
    new = random.choice((*LITERALS, *LITERALS, value(random), f'"{value(random)}"'))
    changes = (
        *[text[: token.start()] + new + text[token.end() :]] * 5,
        text[: token.start()],
        text[: token.start()] + text[token.end() :],
        text * 2,
        "",
    )
    content = random.choice(changes).encode(errors="surrogateescape")
    return content if random.random() < 0.95 else content + bytes(range(256))


def make_case(random: Random) -> tuple[list[str], str, bytes]:
    """A command line; the name of a file to change before, and its content."""
    line, name = random.choice(list(LINES.items()))
    words = line.split()
    content = damaged(random, FILES[name]) if random.random() < 0.5 else FILES[name].encode()
    depth = 2 if words[0] == "bench" else 1
    for _ in range(random.choice((0, 1, 1, 2, 3))):
        if random.random() < 0.3 and len(words) > depth:
            place = random.randrange(depth, len(words))
            if words[place] != "--dry-run":
                words[place] = value(random)
        else:
            words[depth:depth] = option(random, words)
    return words, name, content


class Hangs(BaseException):
    """An exception that arignote does not catch."""


@contextmanager
def bounded() -> Iterator[None]:
    """Limit time and memory of what runs here."""

    def end(number: int, frame: object) -> None:
        raise Hangs

    before = signal.signal(signal.SIGALRM, end)
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    pages = int(Path("/proc/self/statm").read_text().split()[0])
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + BYTES, hard))
    signal.setitimer(signal.ITIMER_REAL, WAIT_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


def call(words: list[str]) -> tuple[object, str, str]:
    """How a command line ends: exit code, stdout, stderr."""
    out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    with redirect_stdout(out), redirect_stderr(err), bounded():
        try:
            main(words)
        except SystemExit as end:
            code = end.code
    return code, *(stream.buffer.getvalue().decode() for stream in (out, err))


def judge(words: list[str]) -> tuple[object, str]:
    """The exit code of a command line, and what is wrong with how it ends; empty: nothing."""
    try:
        code, shown, said = call(words)
    except BaseException:
        return None, traceback.format_exc(limit=-4)[-2000:]
    if code == 0 or (code == 2 and shown.startswith("Usage: ")):
        return code, said if "Traceback" in said else ""
    lines = said.splitlines()
    if code == 2 and len(lines) == 1 and lines[0].startswith("arignote: error: "):
        return code, "" if len(said) < 2000 else f"{len(said)} characters: {said[:200]}"
    return code, f"exit code {code}, {len(lines)} lines: {said[:1000]}"


def tree(folder: Path) -> dict[str, bytes | None]:
    """All files in the folder."""
    paths = sorted(folder.rglob("*"))
    return {str(path): path.read_bytes() if path.is_file() else None for path in paths}


def write_files(folder: Path) -> None:
    """Fill the folder in which the command lines are typed, and empty it before."""
    for path in folder.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    for name, text in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / "temporary").mkdir()
    os.mkfifo(folder / "fifo")
    (folder / "loop").symlink_to("loop")


@pytest.fixture
def sandbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder on a machine with Open MPI, where no process is started."""

    def start(*arguments: object, **more: object) -> None:
        raise AssertionError(f"a process was started: {arguments}")

    def stop(*arguments: object, **more: object) -> None:
        raise ArignoteError("all that can be checked was checked")

    monkeypatch.setattr(sys.modules["arignote.cli.bench"], "_make_images", stop)
    monkeypatch.setattr("arignote.tools.doctor.checks.examine", stop)
    monkeypatch.setattr("arignote.tools.doctor.without_ssh.examine_together", stop)
    monkeypatch.setattr("arignote.tools.doctor.over_ssh.announce", stop)
    monkeypatch.setattr("arignote.launch.hostcheck.check_hosts", stop)
    monkeypatch.setattr("arignote.tools.doctor.self_test.try_training", stop)
    monkeypatch.setattr("arignote.launch.script.run_script", stop)
    monkeypatch.setattr(command, "_version", lambda program: "mpirun (Open MPI) 5.0.11")
    monkeypatch.setattr(subprocess, "Popen", start)
    for name in [name for name in os.environ if name.startswith(("SLURM_", "ARIGNOTE_"))]:
        monkeypatch.delenv(name)
    folder = tmp_path / "work"
    folder.mkdir()
    write_files(folder)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(tempfile, "tempdir", str(folder / "temporary"))
    return folder


@pytest.mark.timeout(0)
def test_any_command_line_ends_with_at_most_one_line_of_error(sandbox: Path) -> None:
    fresh, found, codes = tree(sandbox), [], []
    for number in range(CASES):
        words, name, content = make_case(Random(f"{SEED}-{number}"))
        (sandbox / name).write_bytes(content)
        before = fresh | {str(sandbox / name): content}
        code, problem = judge(words)
        codes.append(code)
        after = tree(sandbox)
        if after != before:
            if not problem and words[0] not in WRITING:
                changed = {path for path in after | before if after.get(path) != before.get(path)}
                problem = f"left behind: {changed}"
            write_files(sandbox)
        (sandbox / name).write_bytes(FILES[name].encode())
        if problem:
            line = shlex.join(word if len(word) < 400 else word[:40] + "..." for word in words)
            found.append(f"--- {SEED}-{number}: {line}\n{name}: {content[:400]!r}\n{problem}")
    # A surrogate in the message would crash pytest-xdist, and end the whole test run.
    report = "\n".join(found).encode(errors="backslashreplace").decode()
    assert not report, f"{len(found)} of {CASES} cases:\n{report}"
    assert codes.count(0) > CASES / 10, "the cases are too wild to get far"


@pytest.mark.timeout(0)
def test_any_data_spec_opens_or_is_refused(sandbox: Path) -> None:
    for number in range(CASES):
        text = spec(Random(f"{SEED}-{number}"), "data")
        with bounded(), suppress(ArignoteError):
            try:
                open_data(text, "none")
            except OSError as error:
                # The command line makes a line of it.
                assert error.filename is not None
