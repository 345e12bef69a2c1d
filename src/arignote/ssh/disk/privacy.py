"""Decide which files may be sent to other hosts, so that secrets stay on the local host.

`why_kept_local` checks each file just before its contents are sent. `why_never_copied` adds the
checks for a whole path outside the working directory.
"""

from __future__ import annotations

import os
import pwd
import re
import stat
from contextlib import suppress
from functools import cache
from pathlib import Path

from arignote.ssh.disk import hub_cache, ignore
from arignote.ssh.disk.listing import CACHES, Entry, Type, entry_at, is_cache, stays_inside

LOOKS_SECRET, LEADS_OUTSIDE = "looks like a secret", "symlink to an outside path"
_SECRET_ENDS = (".env", ".pem", ".key", ".p12", ".pfx", ".ppk")
_SECRET = re.compile(
    r"\.env(rc|\.(?!(example|sample|template)$).*)|id_(rsa|dsa|ecdsa|ed25519).*|kaggle\.json"
    r"|\.(ssh|aws|gnupg|kube|netrc|pypirc|git-credentials|npmrc|pgpass|huggingface|docker)"
    r"|pip\.conf|credentials\.json|hf_token(\.txt)?"
)
_SECRET_PARTS = (*_SECRET_ENDS, "/.", "/#", "/id_", "/kaggle", "/pip.", "/credentials", "/hf_token")
"""A fast prefilter: every secret name, prefixed with a slash, contains one of these strings."""
_BACKUP = re.compile(r"#(.+)#|(.+?)(?:\.~\d+~|~|\.(?:bak|orig|save|sw[a-p]|un~))")
_MAY_BE_SECRET = re.compile(
    r"(?:^|/)(\.env[_-](?!(example|sample|template)$)[^/]*|\.(hf_token|secrets|s3cfg)"
    r"|\.streamlit/secrets\.toml)$"
)
_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY.{0,200}?[A-Za-z0-9+/]{40}", re.DOTALL)
"""Matches a private key. The Base64 text is required, so that key-parsing code does not match."""
_DATA = (".jpg", ".jpeg", ".png", ".webp", ".wav", ".flac", ".mp3", ".npy", ".npz", ".pt")
"""File extensions that are not searched for keys, because datasets have too many such files."""
_MOST_KEY_BYTES = 16384
HOME, SYSTEM = "home directories are never copied", "system path"
_SYSTEM = re.compile(
    r"/(var|var/lib|run/media)?|/(proc|sys|etc|boot|s?bin|lib(32|64|x32)?)(/.*)?"
    r"|/(dev(?!/shm/)|run(?!/media/)|usr(?!/(src|share|local/share)/))(/.*)?"
)
_TOKEN = re.compile(
    r"(.*[\W_])?(token|secrets?|credentials?|password|(api_?)?key)(\.\w+)?", re.IGNORECASE
)
"""Matches the name of a token file. It is not applied to the files inside a directory."""
_SECRET_FOLDER = re.compile(r"\.?(secrets?|credentials?)", re.IGNORECASE)
PERSONAL = frozenset(
    {"Desktop", "Documents", "Downloads", "Music", "Pictures", "Public", "Videos"}
    | {"Dropbox", "Nextcloud", "OneDrive"}
)
"""The names of directories that Arignote never suggests uploading as a whole."""
_SETTINGS = ".config"
"""Many programs store their credentials in this directory."""
_MOST_TOKEN_BYTES = 16384


def is_secret(name: str) -> bool:
    """Return whether a file or directory with this name usually contains passwords or keys."""
    if name.endswith(_SECRET_ENDS) or _SECRET.fullmatch(name):
        return True
    return any(is_secret(original) or may_be_secret(original) for original in _originals(name))


def may_be_secret(path: str) -> bool:
    """Return whether a file may hold secrets but is still copied, because scripts need it."""
    return _MAY_BE_SECRET.search(path) is not None


def _originals(name: str) -> set[str]:
    """Return the possible original names if `name` is an editor backup, such as `.env~`."""
    match = _BACKUP.fullmatch(name)
    return {stem := match[1] or match[2], stem.removeprefix(".")} if match else set()


def secrets_in(folder: str, names: list[str]) -> set[str]:
    """Return the `names` in the directory `folder` that look secret by name or location."""
    folder = f"/{folder.strip('/')}"
    tokens = _tokens(*map(os.environ.get, ("HOME", "HF_HOME", "HF_TOKEN_PATH")))
    by_location = {name for parent, name in tokens if parent == folder}
    if folder.endswith("/wandb"):
        by_location.add("settings")
    found = {name for name in by_location if name in names}
    if backed_up := {"secrets.toml"} if folder.endswith("/.streamlit") else by_location:
        found |= {name for name in names if _originals(name) & backed_up}
    if any(map(f"/{'/'.join(names)}".__contains__, _SECRET_PARTS)):
        found.update(filter(is_secret, names))
    return found


@cache
def _tokens(*_: str | None) -> list[tuple[str, str]]:
    """Return the directory and name of each Hugging Face token file."""
    return [os.path.split(file) for file in hub_cache.token_files()]


def why_kept_local(root: Path, path: str, entry: Entry) -> str:
    """Return why a file must not be sent to another host, or "" if it may be sent.

    Small files are read to check for private keys.
    """
    whole = f"{root}/{path}"
    folder, name = os.path.split(whole)
    if any(map(is_secret, path.split("/"))) or secrets_in(folder, [name]):
        return LOOKS_SECRET
    if ignore.excludes(whole):
        return ignore.EXCLUDED
    if entry.type == Type.SYMLINK:
        return "" if stays_inside(path, entry.target) else LEADS_OUTSIDE
    if not os.access(whole, os.R_OK) and os.path.lexists(whole):
        return "not readable"
    if 0 < entry.size <= _MOST_KEY_BYTES and not path.lower().endswith(_DATA):
        with suppress(OSError), open(whole, "rb", 0) as file:  # noqa: PTH123
            return "contains a private key" if _KEY.search(file.read(_MOST_KEY_BYTES)) else ""
    return ""


def why_never_copied(path: Path) -> str:
    """Return why a path outside the working directory must never be copied, or "" if it may be."""
    homes, caches, tokens = _known_paths(os.environ.get("HOME"), os.environ.get("HF_HOME"))
    real, mode = Path(os.path.realpath(path)), stat.S_IFREG
    if ignore.excludes(path) or ignore.excludes(real):
        return ignore.EXCLUDED
    with suppress(OSError):
        mode = real.stat().st_mode
    # A sticky directory, such as /tmp, is shared by all users.
    is_plain = stat.S_ISREG(mode) or (stat.S_ISDIR(mode) and not mode & stat.S_ISVTX)
    if not is_plain or _SYSTEM.fullmatch(str(real)):
        return SYSTEM
    if real in homes or (stat.S_ISDIR(mode) and real.parent == Path("/home")):
        return HOME
    is_setting = _SETTINGS in real.parts or _SECRET_FOLDER.fullmatch(real.name)
    if real in tokens or is_setting or any(map(is_secret, (*path.parts, *real.parts))):
        return LOOKS_SECRET
    if (
        real in caches
        or is_cache(real)
        or not (CACHES - {".cache", ".arignote"}).isdisjoint(real.parts)
    ):
        return "cache or Python environment"
    if stat.S_ISREG(mode) and (entry := entry_at(real.parent, real.name)):
        is_token = _TOKEN.fullmatch(real.name) and entry.size < _MOST_TOKEN_BYTES
        return LOOKS_SECRET if is_token else why_kept_local(real.parent, real.name, entry)
    return ""


@cache
def _known_paths(*_: str | None) -> tuple[set[Path], set[Path], set[Path]]:
    """Return three sets of paths: home directories (with parents), caches and credentials."""
    homes = [Path.home().resolve(), Path("/home/any")]
    with suppress(KeyError):
        homes.append(Path(pwd.getpwuid(os.getuid()).pw_dir).resolve())
    settings = {home / ".local" for home in homes}
    above = {folder for home in homes for folder in (home, *home.parents)}
    return above, set(hub_cache.folders(os.environ).values()), hub_cache.token_files() | settings
