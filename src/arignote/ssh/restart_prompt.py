"""Explain how the hosts' inputs differ, and offer to rerun with options that fix it."""

from __future__ import annotations

import os
import select
import sys
import termios
import time
from collections.abc import Sequence, Sized
from contextlib import suppress
from dataclasses import replace
from functools import reduce
from typing import NamedTuple

from arignote.base.errors import quantity, sentences
from arignote.ssh.console import size_text, with_tilde
from arignote.ssh.files.offers import measure_path
from arignote.ssh.files.outside_roots import COUNT_SECONDS
from arignote.ssh.job import Job
from arignote.ssh.remedy import Difference, Remedy

_ANSWER_SECONDS = 30.0
_LOOK_SECONDS = 0.1
_MOST_NAMED = 10


class Offer(NamedTuple):
    """The explanation of some differences between the hosts, and the fix that the prompt offers."""

    explanation: str
    question: str
    """The yes/no prompt, or "" if a rerun with more options cannot help."""
    remedy: Remedy


def offer_for(differences: Sequence[Difference], job: Job) -> Offer:
    """Describe `differences` and the options that fix them. This measures the paths to upload."""
    differences = _without_repeats(differences)
    remedy, sizes = _merged(differences, job)
    whats = list(dict.fromkeys(one.what for one in differences))
    more = f"; and {len(whats) - _MOST_NAMED:,} more" if len(whats) > _MOST_NAMED else ""
    lines = ["; ".join(whats[:_MOST_NAMED]) + more, *remedy.advice(sizes)]
    explanation = sentences(*lines, *dict.fromkeys(one.advice for one in differences))
    confirmed = [one for one in differences if one.is_confirmed]
    if len(confirmed) < len(differences):
        remedy, sizes = _merged(confirmed, job)
    if not (remedy and all(one.remedy for one in confirmed)):
        return Offer(explanation, "", remedy)
    if sizes and not (remedy.environment or remedy.copy_gb):
        action = f"Copy {sizes} to the remote hosts"
    else:
        action = f"Add {remedy}" + (f", which copies {sizes}," if sizes else "")
    return Offer(explanation, f"{action} and restart? [y/N]", remedy)


def _without_repeats(differences: Sequence[Difference]) -> list[Difference]:
    """Keep the first difference for each host and remedy. Several checks may find the same path."""
    firsts: dict[tuple[str, str], Difference] = {}
    for one in differences:
        paths = [*one.remedy.copies, *one.remedy.no_copies]
        first = firsts.setdefault(key := (one.host, str(paths) if paths else one.what), one)
        firsts[key] = first._replace(is_confirmed=first.is_confirmed or one.is_confirmed)
    folders = {(one.host, p) for one in differences if one.is_confirmed for p in one.remedy.copies}

    def is_covered(one: Difference) -> bool:
        return any((one.host, above) in folders for p in one.remedy.copies for above in p.parents)

    # The first difference is the one that the worker ran into.
    first, *rest = firsts.values()
    return [first, *(one for one in rest if len(one.remedy.copies) > 1 or not is_covered(one))]


def _merged(differences: Sequence[Difference], job: Job) -> tuple[Remedy, str]:
    """Return the options that fix all `differences`, and a list of their paths with the sizes."""
    remedy = reduce(Remedy.followed_by, (one.remedy for one in differences), Remedy())
    paths = set(remedy.copies).difference(job.copies)
    copies = sorted(path for path in paths if paths.isdisjoint(path.parents))
    sizes, most_gb = [], remedy.copy_gb
    for path in copies:
        if path.is_dir():
            amount, tree, _ = measure_path(path, job.words, job.settings.copy_gb, COUNT_SECONDS)
            most_gb = max(most_gb, amount.enough_gb() if tree is None else 0)
            files = f"{'' if amount.is_whole else 'more than '}{quantity(amount.files, 'file')}"
            sizes.append(f"{with_tilde(path)} ({files}, {size_text(amount.size)})")
        elif path.is_file():
            size = path.stat().st_size
            most_gb = max(most_gb, size / 1e9 if size / 1e9 > job.settings.copy_gb else 0)
            sizes.append(f"{with_tilde(path)} ({size_text(size)})")
        else:
            sizes.append(f"{with_tilde(path)} (no files yet)")
    listed = " and ".join(filter(None, [", ".join(sizes[:-1]), *sizes[-1:]]))
    return remedy._replace(copies=copies, copy_gb=most_gb), listed


def can_ask() -> bool:
    """Return whether this process is in the foreground of a terminal and can prompt the user."""
    with suppress(OSError):
        return os.isatty(2) and os.tcgetpgrp(0) == os.getpgrp()
    return False


def confirm(question: str, asked: Sized) -> bool:
    """Ask a yes/no question on the terminal. A timeout or a signal in `asked` counts as no."""
    answer, deadline = b"", time.monotonic() + _ANSWER_SECONDS
    with suppress(OSError, termios.error):
        # Discard anything that the user typed during the run.
        termios.tcflush(0, termios.TCIFLUSH)
        sys.stderr.write(f"arignote: {question} ")
        sys.stderr.flush()
        while not asked and time.monotonic() < deadline and can_ask():
            if select.select([0], [], [], _LOOK_SECONDS)[0] and can_ask():
                answer = os.read(0, select.PIPE_BUF)
                break
        if not answer.endswith(b"\n"):
            sys.stderr.write("\n")
    return answer.strip().lower() in (b"y", b"yes") and not asked


def with_remedy(job: Job, remedy: Remedy) -> Job:
    """Return a copy of `job` with the options in `remedy` added."""
    settings = job.settings
    changes = {
        "environment": type(settings.environment)(remedy.environment or settings.environment),
        "copy_gb": float(remedy.limit_gb) if remedy.copy_gb else settings.copy_gb,
    }
    copies = [*job.copies, *remedy.copies]
    return replace(job, settings=settings.model_copy(update=changes), copies=copies)
