"""The file that `arignote doctor --train` writes, for users to attach to a bug report."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from pathlib import Path

from arignote.base.devices import ACCELERATOR
from arignote.base.errors import UserError
from arignote.launch_common.variables import is_secret

_SHOWN = (
    f"{ACCELERATOR.upper()}_",
    *("NCCL_", "TORCH_NCCL_", "PYTORCH_", "CUBLAS_", "CUDNN_", "HIP_", "ROCR_", "OMP_"),
    *("OMPI_MCA_", "UCX_", "FI_", "I_MPI_", "MPICH_"),
)
"""Prefixes of the GPU and MPI environment variables, the only ones that the report lists."""
_COMMAND_NAME = re.compile(
    r"_(agent|exec|args|argv|cmd|command|debugger|gtool)(_|$)", re.IGNORECASE
)
_OPTION = re.compile(r"\s-")
_LINES = 300
"""The report keeps only this many lines from the end of each section."""
_LEAST_SECRET = 6
"""The minimum length of a secret to redact. Shorter values would match unrelated text."""
_ACCOUNT = re.compile(r"://[^/\s]*@")


def write_report(results: str, details: Mapping[str, str]) -> Path:
    """Write a new Markdown report in the working directory, and return its path.

    Args:
        details: extra sections keyed by heading, such as the output of a run.

    Raises:
        UserError: the file cannot be written.
    """
    shown = {name: value for name, value in sorted(os.environ.items()) if name.startswith(_SHOWN)}
    variables = [
        f"{name}={'***' if _holds_command(name, value) else value}"
        for name, value in shown.items()
        if not is_secret(name, value)
    ]
    parts = ["# arignote doctor --train", results]
    for heading, text in {**details, "Variables": "\n".join(variables)}.items():
        if lines := text.strip().splitlines()[-_LINES:]:
            parts += [f"## {heading}", "\n".join(["```text", *lines, "```"])]
    path = Path(time.strftime("arignote-doctor-%Y%m%d-%H%M%S.md"))
    try:
        path.write_text(_without_secrets("\n\n".join(parts)) + "\n", encoding="utf-8")
    except OSError as error:
        raise UserError(
            f"cannot write {path} ({error.strerror}). Run this command in a writable directory."
        ) from None
    return path


def _holds_command(name: str, value: str) -> bool:
    """Return whether an environment variable holds a command line, which may contain a password."""
    return name.startswith(_SHOWN) and bool(_COMMAND_NAME.search(name) or _OPTION.search(value))


def _without_secrets(text: str) -> str:
    """Redact secret environment values, commands, URL credentials and the home path in `text`."""
    secrets = [value for name, value in os.environ.items() if is_secret(name, value)]
    secrets += [value for name, value in os.environ.items() if _holds_command(name, value)]
    # PWD and OLDPWD only look like passwords because of their names.
    folders = {os.environ.get("PWD"), os.environ.get("OLDPWD")}
    for value in sorted(set(secrets) - folders, key=len, reverse=True):
        if len(value) >= _LEAST_SECRET:
            text = text.replace(value, "***")
    home = os.environ.get("HOME", "").rstrip("/")
    text = text.replace(f"{home}/", "~/") if home else text
    return _ACCOUNT.sub("://***@", text)
