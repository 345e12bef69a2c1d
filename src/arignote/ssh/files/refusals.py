"""What we do not copy, and what the user can do instead."""

from __future__ import annotations

import math
import os
import pwd
import re
import shlex
import stat
from contextlib import suppress
from functools import cache
from pathlib import Path
from urllib.parse import urlsplit

from arignote.base.errors import UserError
from arignote.ssh.disk import hub_cache
from arignote.ssh.disk.listing import (
    CACHES,
    LOOKS_SECRET,
    entry_at,
    is_cache,
    is_secret,
    why_it_stays,
)
from arignote.ssh.disk.tree import Scan, Tree, totals
from arignote.ssh.files.argument_paths import is_folder, real_path

NO_COPY = "to run in the same path on all hosts without a copy, add --set launch.copy_gb=0"
FILES_PER_GB = 50_000
HOME, SYSTEM = "we copy no home folder", "belongs to the system"
_SYSTEM = re.compile(
    r"/(var|var/lib|run/media)?|/(proc|sys|etc|boot|s?bin|lib\w*)(/.*)?"
    r"|/(dev(?!/shm/)|run(?!/media/)|usr(?!/(src|share|local/share)/))(/.*)?"
)
_TOKEN = re.compile(
    r"(.*[\W_])?(token|secrets?|credentials?|password|(api_?)?key)(\.\w+)?", re.IGNORECASE
)
"""The name of a single file with a token. Within a data set, such a name means something else."""
_SECRET_FOLDER = re.compile(r"\.?(secrets?|credentials?)", re.IGNORECASE)
_SETTINGS = frozenset({".config", ".docker"})
"""Many programs keep their logins in these folders."""
_MOST_TOKEN_BYTES = 16384


def check_folder(root: Path, host: str) -> None:
    """Raise a UserError if the working folder is a home folder, or lies above one."""
    if Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(root):  # noqa: PTH111
        raise UserError(
            f"{host} does not share {root}, and {HOME}: move the script to a "
            f"folder of its own; {NO_COPY}"
        )


def why_never(path: Path) -> str:
    """Return why a path outside the working folder is not copied at any size, or an empty text."""
    homes, caches, tokens = _known_paths(os.environ.get("HOME"), os.environ.get("HF_HOME"))
    real, mode = Path(os.path.realpath(path)), stat.S_IFREG
    with suppress(OSError):
        mode = real.stat().st_mode
    # All users write into a sticky folder, such as /tmp.
    is_plain = stat.S_ISREG(mode) or (stat.S_ISDIR(mode) and not mode & stat.S_ISVTX)
    if not is_plain or _SYSTEM.fullmatch(str(real)):
        return SYSTEM
    if real in homes or (stat.S_ISDIR(mode) and real.parent == Path("/home")):
        return HOME
    is_setting = not _SETTINGS.isdisjoint(real.parts) or _SECRET_FOLDER.fullmatch(real.name)
    if real in tokens or is_setting or any(map(is_secret, (*path.parts, *real.parts))):
        return LOOKS_SECRET
    if (
        real in caches
        or is_cache(real)
        or not (CACHES - {".cache", ".arignote"}).isdisjoint(real.parts)
    ):
        return "a cache or an environment"
    if stat.S_ISREG(mode) and (entry := entry_at(real.parent, real.name)):
        is_token = _TOKEN.fullmatch(real.name) and entry.size < _MOST_TOKEN_BYTES
        return LOOKS_SECRET if is_token else why_it_stays(real.parent, real.name, entry)
    return ""


@cache
def _known_paths(*_: str | None) -> tuple[set[Path], set[Path], set[Path]]:
    """Return the home folders with those above them, the caches, and the files with tokens."""
    homes = [real_path("~", Path()), Path("/home/any")]
    with suppress(KeyError):
        homes.append(Path(pwd.getpwuid(os.getuid()).pw_dir).resolve())
    settings = {home / ".local" for home in homes}
    above = {one for home in homes for one in (home, *home.parents)}
    return above, set(hub_cache.folders(os.environ).values()), hub_cache.token_files() | settings


def allow(gb: float) -> str:
    """Return the advice that lets so many gigabytes be copied."""
    return f"add --set launch.copy_gb={math.floor(gb) + 1}"


def rsync_command(path: Path, host: str, there: str = "", *, is_back: bool = False) -> str:
    """Return the command, in backticks, that copies a path to the same one, or to `there`."""
    options, end = ["-aLs", "--mkpath"], "/" * (is_folder(path))
    if host.startswith("ssh://"):
        address = urlsplit(host)
        host = address.netloc.removesuffix(f":{address.port}")
        options += ["-e", f"ssh -p {address.port}"] if address.port else []
    ends = [f"{path}{end}", f"{host}:{there or path}{end}"]
    if is_back:
        # The files join those here, and what they replace is kept.
        options[:1] = "-as", "--backup"
        ends = [ends[1], f"{path}{end}"] if end else [ends[1], f"{path.parent}/"]
    return f"`{shlex.join(['rsync', *options, *ends])}`"


def list_within(scan: Scan, most_gb: float, host: str) -> Tree:
    """Return the tree of the user's folder; raise a UserError as soon as it is too large."""
    found, count, size, most_files = {}, 0, 0, max(1.0, most_gb) * FILES_PER_GB
    for folder, packed in scan.folders():
        found[folder] = packed
        more, more_bytes, _ = totals(packed)
        count, size = count + more, size + more_bytes
        if size > most_gb * 1e9 or count > most_files:
            amount = f"{most_gb:g} GB" if size > most_gb * 1e9 else f"{most_files:,.0f} files"
            raise UserError(
                f"{host} does not share {scan.root}, which has more than {amount}: allow more "
                f"with --set launch.copy_gb={10 * max(1.0, most_gb):g}, or move what the script "
                f"does not need there out of it; {NO_COPY}"
            )
    return found
