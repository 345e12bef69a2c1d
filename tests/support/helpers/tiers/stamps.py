"""A stamp says that a shard has passed, and on which files.

All files of the clone count for every shard, with two exceptions. A test file only counts for the
shards that run or name it. A page only counts for those whose tests may read it.
"""

import hashlib
import json
import re
import subprocess
from pathlib import PurePosixPath

_READS_PAGES = re.compile(rb"\.md\b|\bdocs\b")
_WITHOUT_EFFECT = "tests/support/helpers/tiers/durations.txt"
"""It only decides which files a shard has, and the stamp has those."""


def digest(root, stage):
    """Return the hash of a shard's command and of all files on which its result depends."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=root, check=True, capture_output=True, text=True).stdout
    names = {name for name in listed.split("\0") if (root / name).is_file()} - {_WITHOUT_EFFECT}
    tests = {name for name in names if re.fullmatch(r"tests/.*/test_\w+\.py", name)}
    own = {name for name in tests if any(map(PurePosixPath(name).is_relative_to, stage.paths))}
    texts = b"".join((root / name).read_bytes() for name in own)
    own |= {name for name in tests if PurePosixPath(name).name.encode() in texts}
    # The README is a part of the package.
    pages = {name for name in names if name.endswith(".md")} - {"README.md"}
    reads_pages = _READS_PAGES.search(texts)
    total = hashlib.sha256(json.dumps(stage.words).encode())
    for name in sorted(names - tests - pages | own | (pages if reads_pages else set())):
        total.update(name.encode() + b"\0" + hashlib.sha256((root / name).read_bytes()).digest())
    return total.hexdigest()


def read(file, today):
    """Return what `write` has stored, if that was for today's digest."""
    try:
        stamp = json.loads(file.read_text(encoding="utf-8"))
    except (FileNotFoundError, ValueError):
        return None
    return stamp["result"] if stamp["digest"] == today else None


def write(file, today, result):
    file.write_text(json.dumps({"digest": today, "result": result}), encoding="utf-8")
