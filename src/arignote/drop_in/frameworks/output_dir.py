"""Make all Trainer workers use the same output directory when its name contains a timestamp."""

from __future__ import annotations

import glob
import os
import re
import time
from pathlib import Path
from typing import Any

import torch.distributed as dist

from arignote.base import wording
from arignote.comm.waiting import say
from arignote.drop_in.frameworks.json_collectives import all_gather_json

_MONTH = "(?:0[1-9]|1[0-2]|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
_DAY, _HOUR, _SIXTY = "(?:0[1-9]|[12][0-9]|3[01])", "(?:[01][0-9]|2[0-3])", "[0-5][0-9]"
_DAY_OF_YEAR = f"(?:{_MONTH}[-_./ ]?{_DAY}|{_DAY}[-_./ ]?{_MONTH})"
_DATE = rf"(?:(?:20)?\d\d[-_./]?{_DAY_OF_YEAR}|{_DAY_OF_YEAR}[-_./ ]?(?:20)?\d\d)"
_SECONDS = rf"[-_:.m]?{_SIXTY}(?:[-_.,]?(?:\d{{6}}|\d{{3}}))?"
_STAMP = re.compile(
    rf"(?<!\d)(?:(?:{_DATE}|{_DAY_OF_YEAR})[-_./ T]{{0,2}}{_HOUR}[-_:.h]?{_SIXTY}(?:{_SECONDS})?"
    rf"|{_DATE}|{_HOUR}[-_:.h]?{_SIXTY}{_SECONDS}|{_HOUR}[-_:h]{_SIXTY}"
    r"|[12]\d{9}(?:\.\d+|(?:\d{3})*))(?!\d)"
)
"""A date with or without a time, a time of day, or the seconds since 1970."""
_MIRROR = re.compile(r".*/mirrors/\w+-\d+/(work/)?")
_STARTED_AT, _SLACK_SECONDS = time.time(), 3600


def agree(arguments: Any) -> None:
    """Use worker 0's timestamp in `output_dir` on all workers. All ranks must call this.

    If the directories differ in more than their timestamps, worker 0 only prints a warning.
    """
    if arguments.world_size == 1 or not dist.is_initialized():
        return
    own = os.fspath(arguments.output_dir)
    names = all_gather_json(_comparable(own))
    others = {rank: name for rank, name in enumerate(names) if not _is_same(name, names[0])}
    if not others:
        return
    unlike = [r for r, name in others.items() if not _is_same(undated(name), undated(names[0]))]
    if dist.get_rank() == 0 and unlike:
        say(wording.trainer_has_two_folders(own, unlike[0], others[unlike[0]].lstrip("/")))
    elif dist.get_rank() == 0:
        say(wording.trainer_takes_folder(own))
    elif not unlike:
        # The path's prefix is specific to this host, so match the timestamps from the end.
        whole = os.path.abspath(own)  # noqa: PTH100
        places = list(_STAMP.finditer(whole))[::-1][: len(_STAMP.findall(_comparable(own)))]
        for place, stamp in zip(places, _STAMP.findall(names[0])[::-1], strict=False):
            whole = whole[: place.start()] + stamp + whole[place.end() :]
        arguments.output_dir = whole if Path(own).is_absolute() else os.path.relpath(whole)


def undated(name: str) -> str:
    """Return `name` with each date or time replaced by an asterisk.

    >>> undated("fold-1-2027-01-31_23-59-07/lr0.0001")
    'fold-1-*/lr0.0001'
    """
    return _STAMP.sub("*", name)


def earlier_names(folder: str) -> list[Path]:
    """Return existing directories that match `folder` apart from this run's timestamp."""

    def widened(stamp: re.Match[str]) -> str:
        return re.sub("[^/]+", "*", stamp[0]) if _is_now(stamp[0]) else stamp[0]

    exact = glob.escape(os.path.abspath(folder))  # noqa: PTH100
    pattern = _STAMP.sub(widened, exact)
    found = [] if pattern == exact else sorted(glob.glob(pattern))  # noqa: PTH207
    return [Path(os.path.relpath(path)) for path in found]


def _is_now(stamp: str) -> bool:
    """Return whether a timestamp in a path appears to come from the clock during this run.

    A date may also identify a training stage's data, and one stage must not resume from another.
    """
    digits = re.sub(r"\D", "", stamp)
    moments = range(int(_STARTED_AT) - _SLACK_SECONDS, int(time.time()) + _SLACK_SECONDS)
    clocks = (zone(moment) for moment in moments[::60] for zone in (time.localtime, time.gmtime))
    has_time = not re.fullmatch(_DATE, stamp) or len(digits) == 6
    forms = ["%Y%m%d", "%y%m%d", "%d%m%Y", "%m%d%Y", *(["%H%M", "%I%M"] if has_time else [])]
    # From 20:00 to 20:59, the time in a name like 0131_2043 looks like a year.
    forms += ["%m%d%H%M", "%d%m%H%M"] if re.fullmatch(r"\d{4}\D20\d\d", stamp) else []
    is_by_clock = any(time.strftime(form, clock) in digits for clock in clocks for form in forms)
    return is_by_clock or int(digits[:10]) in moments


def _comparable(folder: str) -> str:
    """Return the path without its host-specific prefix, so that hosts can compare it."""
    whole = os.path.abspath(folder)  # noqa: PTH100
    return _MIRROR.sub("/", whole).removeprefix(str(Path.home()).rstrip("/"))


def _is_same(first: str, second: str) -> bool:
    return first.endswith(second) or second.endswith(first)
