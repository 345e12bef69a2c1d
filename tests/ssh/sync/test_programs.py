"""Another program gets the checkpoints that it may read, and no others."""

import json

ALL = "a/1.pt a/2.pt b c/3.pt d.pt"
COMMANDS = [
    ("mkdir -p a && echo done; df .", ""),
    (["fc-list", "--format=%{file}"], ""),
    ("cp a/1.pt /elsewhere", "a/1.pt"),
    (["tar", "-cf", "/dev/null", "a"], "a/1.pt a/2.pt"),
    ("git status | wc -l; cat 'b c'/*.pt>x", "b c/3.pt"),
    (["sh", "-c", "convert --weights=d.pt"], "d.pt"),
    ("wc <d.pt", "d.pt"),
    (["zip", "-r", "all.zip", "."], ALL),
    ("cat $WEIGHTS", ALL),
    ("cat a/{1,2}.pt", ALL),
    ("cat 'd.pt", ALL),
    ("cd a; cat ../d.pt", ALL),
    (["./tool"], ALL),
    (["timeout", "9", "./tool"], ALL),
    ("X=1 a/../tool", ALL),
    ("cp \\\nd.pt /elsewhere", "d.pt"),
    ("cat a/{1..2}.pt", ALL),
    ("curl -F f=@d.pt", "d.pt"),
    ("tar cf /elsewhere ..", ALL),
    (["bash", "evaluate"], ALL),
    ("perl score.pl", ALL),
]
SCRIPT = """
import json, posix
from arignote.ssh.worker import paths, subprocesses
files = ["a/1.pt", "a/2.pt", "b c/3.pt", "d.pt"]
for command in json.loads(sys.argv[1]) if rank else ():
    asked = []
    paths.paths().agent.disk.fetch = lambda path, waits, need: asked.append(path and f"{path}/")
    start = subprocesses._starting(lambda *_, **__: None, subprocesses._of_popen)
    start(None, command, shell=isinstance(command, str))
    print("=", *(file for file in files if f"{file}/".startswith(tuple(asked))))
"""


def test_the_words_of_a_command_decide(site):
    for path in ("a/1.pt", "a/2.pt", "b c/3.pt", "d.pt", "tool"):
        (site.project / path).parent.mkdir(exist_ok=True)
        (site.project / path).write_text("x" * 200_000)
    (site.project / "tool").chmod(0o755)
    out, _ = site.run(SCRIPT, arguments=[json.dumps([command for command, _ in COMMANDS])])
    found = [line.partition("=")[2].strip() for line in out.splitlines()]
    assert list(zip((command for command, _ in COMMANDS), found, strict=True)) == COMMANDS


PRECOMPILES = """
from arignote.base import precompile
from arignote.ssh.worker import paths

if rank == 1:
    agent, asked = paths.paths().agent, []
    agent.disk.fetch = lambda path, waits, need: asked.append(path)
    with open(os.devnull) as lock:
        precompile._start_helper(["", ""], lock.fileno())
    print("=", agent.has_copies, asked)
"""


def test_compiling_the_kernels_downloads_no_checkpoint(site):
    (site.project / "d.pt").write_text("x" * 200_000)
    out, _ = site.run(PRECOMPILES)
    assert "= True []" in out
