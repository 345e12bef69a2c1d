"""Runs from a small environment, on hosts whose Pythons all fail unless they are copies."""

import shutil
import sys

import pytest
import small_python

BARE = """
import sys
if os.path.exists(os.path.expanduser("~/bare")) and "/pythons/" not in sys.executable:
    os._exit(1)
"""


@pytest.fixture
def small(site, monkeypatch):
    """The site, whose launcher has the packages in `site.packages`."""
    site.top = site.project.parent
    site.packages = small_python.make(site.top / "venv")
    monkeypatch.setattr(sys, "executable", str(site.top / "venv/bin/python"))
    return site


@pytest.fixture
def bare(small):
    """`small`, where neither b nor c has a Python."""
    for name in ("mkdir", "mv", "rm", "uname", "df", "getconf", "cat"):
        if not (small.bin / name).exists():
            (small.bin / name).symlink_to(shutil.which(name))
    (small.bin / "rsync").unlink(missing_ok=True)
    for host in "bc":
        (small.homes / host / "bare").touch()
    small.customize(BARE)
    small.cache = small.homes / "b/.cache/arignote/pythons"
    small.copies = lambda: sorted(start.parent for start in small.cache.glob("*/start"))
    yield small
    shutil.rmtree(small.homes)
