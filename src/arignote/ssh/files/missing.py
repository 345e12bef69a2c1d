"""Build the messages that explain how to get a missing file onto a remote host."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from arignote.base.errors import shorten
from arignote.ssh.connection import AgentConnection
from arignote.ssh.console import with_tilde
from arignote.ssh.disk import hub_cache
from arignote.ssh.files import refusals
from arignote.ssh.files.argument_paths import paths_in
from arignote.ssh.files.path_names import PathNames
from arignote.ssh.hosts import Hosts
from arignote.ssh.remedy import Remedy

_MOST_SIBLINGS = 20
_NO_GIT = re.compile(
    r"[Nn]ot a git repository|InvalidGitRepository|Command '(\['|)git\b|['/]\.git\b"
)
_NO_TABLE = re.compile(r"FileNotFoundError[^\n/]*(/[^\n'\"]+\.arrow)")
_SHARED_CACHE = "HF_DATASETS_CACHE=$PWD/datasets-cache"
_NO_DOWNLOAD = re.compile(
    r"huggingface\.co|huggingface_hub|hf_hub_download|HF_HUB_OFFLINE|LocalEntryNotFound|gated repo"
)
_NO_TOKEN = re.compile(r"401 (Client Error|Unauthorized)|GatedRepoError|private repository")


def about_arguments(
    hosts: Hosts, names: Sequence[str], root: Path, words: Iterable[tuple[str, Path]]
) -> list[str]:
    """Return a warning for each path argument that does not exist on a remote host.

    This applies to paths outside the working directory, on hosts that get no copies. It is not an
    error, because rank 0 may be the only worker that needs the path.

    Args:
        words: each argument, with the directory that its relative paths start from.
    """
    lines = []
    named = {
        (base, word[argument.start : argument.end]): argument.path
        for word, base in words
        for argument in paths_in(word, root, base)
    }
    for (base, text), path in named.items():
        if os.access(base / text, os.F_OK) and not path.is_relative_to(root):
            found = hosts.each(partial(_exists, str(base / text)), names)
            if missing := [name for name in found if not found[name]]:
                lines.append(
                    f"the argument {text!r} is a path outside the working directory and does not "
                    f"exist on {shorten(missing)}. If your script reads it there, run "
                    f"{how_to_copy(path, hosts.by_name[missing[0]])} to copy it."
                )
    return lines


def _exists(path: str, connection: AgentConnection) -> bool:
    return connection.agent.host.exists(path)


def about_siblings(host: str, paths: Sequence[Path], what: str) -> str:
    """Return a message that suggests `--copy` for files next to a path that the user passed.

    Their names start with that path, such as `run_best.pt` for `run`. `what` says what happened.
    """
    shown, more = paths[:_MOST_SIBLINGS], len(paths) - _MOST_SIBLINGS
    return (
        f"{shorten([with_tilde(path) for path in paths])} {what}. Files next to a path that you "
        f"passed are only sent to {host} when Python code uses them, so shell commands and native "
        f"libraries cannot see them there. If your script needs them, add {Remedy(shown)}"
        f"{f' (and likewise for {more:,} more)' if more > 0 else ''} to send them."
    )


def about_git(host: str, error: str, root: Path) -> str:
    """Return advice if a remote worker failed because `.git` is not copied, or else ""."""
    if not (_has_git(root) and _NO_GIT.search(error)):
        return ""
    return (
        f"the .git directory is not copied to {host}, so git commands fail there. Run git before "
        "`arignote run` and pass the result to your script. To run the script unchanged, see "
        '"Scripts that run git" in docs/files.md.'
    )


def about_search_for_git(host: str, root: Path) -> str:
    """Return advice for a remote worker that looked for the `.git` directory and later failed."""
    if not _has_git(root):
        return ""
    return (
        f"a worker looked for the .git directory, which is not copied to {host}. If your script "
        "uses it to find the project root or the current commit, pass that information in another "
        "way, such as an argument."
    )


def _has_git(root: Path) -> bool:
    return any(os.path.lexists(folder / ".git") for folder in (root, *root.parents))


def is_of_download(error: str) -> bool:
    """Return whether an error message suggests a failed download from the Hugging Face Hub."""
    return _NO_DOWNLOAD.search(error) is not None


def about_token(host: str, error: str) -> str:
    """Return advice if the Hugging Face Hub denied a remote worker access, or else "".

    This can happen even if the model is already cached.
    """
    if not (_NO_TOKEN.search(error) and "huggingface" in error):
        return ""
    return (
        f"your Hugging Face token is not sent to {host}. If the model is already in your local "
        "cache, set HF_HUB_OFFLINE=1 when you run the command."
    )


def about_datasets(host: str, error: str, names: PathNames) -> str:
    """Return advice if a worker is missing an Arrow file in the `datasets` cache, or else ""."""
    caches = hub_cache.folders(os.environ)
    for text in _NO_TABLE.findall(error):
        table = Path(os.path.realpath(names.here(text)))
        if table.is_relative_to(caches["datasets"]):
            name = table.relative_to(caches["datasets"]).parts[0]
            # A local dataset's cache is named after its path, which differs between hosts.
            is_of_hub = "___" in name or (caches["hub"] / f"datasets--{name}").exists()
            missing_cache = f"{host} is missing {table.name} in its `datasets` cache."
            if is_of_hub and not table.is_relative_to(Path.cwd()):
                return (
                    f"{missing_cache} To share the cache between hosts, set {_SHARED_CACHE} when "
                    "you run the command."
                )
            return (
                f"{missing_cache} Have each host prepare the dataset itself, or run from a "
                "directory that all hosts share."
            )
    return ""


def about_kernels(host: str, error: str) -> str:
    """Return advice if Transformers failed to load its GPU kernels from the Hub, or else ""."""
    if not re.search(r'transformers/integrations/hub_kernels\.py", line \d+, in kernelize', error):
        return ""
    return (
        f"Transformers could not load its kernels from the Hugging Face Hub on {host}. To train "
        "without them, set USE_HUB_KERNELS=NO when you run the command."
    )


def how_to_copy(path: Path, connection: AgentConnection) -> str:
    """Return the rsync command that copies `path` to the same path on a host."""
    home = Path(os.path.expanduser("~"))  # noqa: PTH111
    command = refusals.rsync_command(path, connection.name, str(path))
    is_its_own = path.is_relative_to(connection.facts.home) or connection.facts.home == "/root"
    if is_its_own or not path.is_relative_to(home):
        return command
    # With a different remote user name, only root can create the local home directory's path.
    folder = shlex.quote(str(path if path.is_dir() else path.parent))
    return (
        f'{command} (after running `sudo mkdir -p {folder} && sudo chown "$USER" {folder}` on '
        f"{connection.name})"
    )
