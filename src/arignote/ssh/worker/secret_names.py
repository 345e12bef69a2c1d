"""Recognize the names of files that hold secrets. `disk/privacy.py` decides what stays local.

The workers use these tests too, so that no rate limit hides their access to such a file.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

_DOTENV = r".*\.env|\.env[._-](?!(example|sample|template|dist)~?$).*"
_CERTAIN = re.compile(
    rf"{_DOTENV}|.*\.(pem|key|p12|pfx|ppk)|id_(rsa|dsa|ecdsa|ed25519).*"
    r"|\.(envrc|ssh|aws|gnupg|kube|netrc|pypirc|git-credentials|npmrc|pgpass|huggingface|docker"
    r"|s3cfg|boto|azure|kaggle|dockercfg|htpasswd|comet\.config|secrets?|credentials?)"
    r"|(pip|rclone|clearml|trains)\.conf|(kaggle|credentials)\.json|\.?hf_token(\.txt)?",
    re.DOTALL,
)
_SERVICES = (
    "api|access|auth|bearer|refresh|private|secret|license|account|hf|hub|huggingface|wandb|comet"
    "|neptune|mlflow|openai|anthropic|gemini|github|gh|gitlab|aws|s3|gcp|azure|kaggle|slack|bot"
)
_OF_DATA = (
    "answers?|bos|eos|pad|unk|mask|sep|cls|start|end|stop|special|added|next|first|last|per|to"
    "|sort|label|class|train|val|valid|dev|test"
)
"""In front of `token` or `key`, these words describe a dataset or a vocabulary."""
_FOLDER = r"(.*[._-])?(secrets|credentials|api[_-]?keys)|secret|credential|\.(tokens?|keys?)"
_LIKELY = re.compile(
    rf"{_FOLDER}|client_secret.*\.json"
    rf"|((.*[._-])?(secrets?|credentials?|creds|passwords?|({_SERVICES})[_-]?(token|key)s?)"
    r"|\.?(token|key))([._-](local|prod|dev))?(\.(txt|json|ya?ml|toml|ini|cfg|conf|csv))?"
    # Only plain text counts for an unknown word, because `idx_token.json` is a vocabulary.
    rf"|(?!(.*[._-])?({_OF_DATA})[_-](token|key))(.*[._-])(token|key)(\.txt)?"
    r"|.*[._-](secrets?|credentials)\.sh|(secrets?|credentials|token)\.(sh|pickle)",
    re.IGNORECASE | re.DOTALL,
)
_PARTS = (
    *("/.", "/#", ".env", ".pem", ".p12", ".pfx", ".ppk", ".conf", "/id_", "/kaggle"),
    *("key", "token", "secret", "cred", "passw"),
)
"""Every name that the patterns match, prefixed with a slash, contains one of these strings."""
_BACKUP = re.compile(r"#(.+)#|(.+?)(?:\.~\d+~|~|\.(?:bak|orig|save|sw[a-p]|un~))")


def may_have_one(names: Sequence[str]) -> bool:
    """Return False if none of these names or paths looks secret. This is fast for many names."""
    return any(map(f"/{'/'.join(names)}".lower().__contains__, _PARTS))


def is_certain(name: str) -> bool:
    """Return whether the name alone shows that a file or directory holds secrets."""
    return bool(_CERTAIN.fullmatch(name)) or any(map(is_certain, originals(name)))


def is_likely(name: str) -> bool:
    """Return whether a small file with this name probably holds secrets.

    >>> [is_likely(name) for name in ("token.txt", "tokens.txt", "answer_key.json", "secrets.py")]
    [True, False, False, False]
    """
    is_named = _CERTAIN.fullmatch(name) or _LIKELY.fullmatch(name)
    return bool(is_named) or any(map(is_likely, originals(name)))


def is_likely_folder(name: str) -> bool:
    """Return whether a directory with this name probably holds secrets."""
    return re.fullmatch(_FOLDER, name, re.IGNORECASE) is not None


def is_in(path: str) -> bool:
    """Return whether `path` is named like a secret, or is in a directory of secrets."""
    if not may_have_one([path]):
        return False
    *folders, name = path.split("/")
    return is_likely(name) or any(is_certain(one) or is_likely_folder(one) for one in folders)


def is_dotenv(name: str) -> bool:
    """Return whether a file with this name assigns environment variables, as `.env` does."""
    return re.fullmatch(_DOTENV, name) is not None


def originals(name: str) -> set[str]:
    """Return the possible original names if `name` is an editor backup, such as `.env~`."""
    match = _BACKUP.fullmatch(name)
    return {stem := match[1] or match[2], stem.removeprefix(".")} if match else set()
