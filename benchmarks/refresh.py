"""Rerun the benchmarks behind the tables in docs/benchmarks, and update the pages in place.

    python benchmarks/refresh.py                      # lists the tables
    python benchmarks/refresh.py straggler exchange   # measures these two

A table stands between two markers, below the commands that produce it. This script runs those
commands in the root of the repository, and replaces everything between them and `<!-- end -->`.

    <!-- measured: NAME -->                 the commands print a table in Markdown
    <!-- measured: NAME against PEER -->    they accept --json, as `arignote bench` does
    <!-- calculated: NAME -->               they print Markdown that no machine influences

With a PEER, a comment after a command names its rows, and `against PEER in samples/s` shows rates
instead of times.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from arignote import __version__
from arignote.base.topology import processor_name
from arignote.recorder.summary import markdown_table

ROOT = Path(__file__).parents[1]
PAGES = ROOT / "docs/benchmarks"
_BLOCK = re.compile(
    r"<!-- (?P<kind>measured|calculated): (?P<name>[\w-]+)"
    r"(?: against (?P<peer>\S+)(?: in (?P<unit>\S+))?)? -->\n"
    r"```console\n(?P<commands>.*?)```\n(?P<result>.*?)<!-- end -->",
    re.DOTALL,
)


@dataclass(frozen=True)
class Table:
    """A benchmark table in a documentation page, and the commands that produce it."""

    page: Path
    block: re.Match[str]

    @property
    def commands(self) -> list[tuple[list[str], str]]:
        """The argument list and trailing comment of each command."""
        lines = self.block["commands"].replace("\\\n", " ").splitlines()
        parts = (line.removeprefix("$ ").partition("# ") for line in lines)
        return [(shlex.split(command), comment) for command, _, comment in parts]


def find_tables(folder: Path = PAGES) -> dict[str, Table]:
    """All tables of the pages in `folder`, by name."""
    return {
        block["name"]: Table(page, block)
        for page in sorted(folder.glob("*.md"))
        for block in _BLOCK.finditer(page.read_text())
    }


def run(words: Sequence[str]) -> str:
    """Run a command with the programs of this Python environment, and return what it printed."""
    sys.stderr.write(f"$ {shlex.join(words)}\n")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    done = subprocess.run(
        words, cwd=ROOT, env=os.environ | {"PATH": path}, stdout=subprocess.PIPE, text=True
    )
    if done.returncode:
        sys.exit(f"{done.stdout}the command exited with {done.returncode}; its page is unchanged")
    return done.stdout.strip()


def result_of(table: Table) -> str:
    """Run the commands of a table, and return the Markdown that follows them."""
    peer = table.block["peer"]
    if peer:
        groups: dict[str, list[dict[str, Any]]] = {}
        for words, comment in table.commands:
            for row in json.loads(run([*words, "--json"]).splitlines()[-1])["rows"]:
                # `bench loader` also has rows about starts and memory, which have no ratios.
                if peer in row["ratios"]:
                    label = ", ".join(filter(None, [comment, row["group"]]))
                    groups.setdefault(label, []).append(row)
        text = comparison(groups, peer, table.block["unit"])
    else:
        text = "\n".join(joined([run(words).splitlines() for words, _ in table.commands]))
    return text if table.block["kind"] == "calculated" else f"{text}\n\n{machine()}"


def joined(outputs: Sequence[Sequence[str]]) -> Iterator[str]:
    """Concatenate Markdown tables that have the same headings, and yield the lines."""
    yield from outputs[0]
    for lines in outputs[1:]:
        yield from lines[2:]


def comparison(groups: dict[str, list[dict[str, Any]]], peer: str, unit: str | None) -> str:
    """Return a Markdown table with a row per group of results and a column per case."""
    names = list(dict.fromkeys(row["name"] for rows in groups.values() for row in rows))
    lines = [["", *names]]
    for label, rows in groups.items():
        cells = {row["name"]: cell(row, peer, unit) for row in rows}
        lines.append([label, *(cells.get(name, "") for name in names)])
    what = f"throughput in {unit}" if unit else "time"
    legend = (
        f"Each cell shows the median {what}, with the interquartile range in parentheses. The bold "
        f"number is the ratio to the `{peer}` column."
    )
    return f"{markdown_table(lines)}\n\n{legend}"


def cell(row: dict[str, Any], peer: str, unit: str | None) -> str:
    """Format a case's time or rate with its quartiles and its ratio to the baseline `peer`."""
    seconds, ratio = row["median_seconds"], row["ratios"][peer]
    times = seconds, *row["quartiles"]
    if unit:
        middle, high, low = (f"{row['samples_per_second'] * seconds / one:,.0f}" for one in times)
        ratio = 1 / ratio
    else:
        name, scale = ("s", 1) if seconds >= 1 else ("ms", 1e3) if seconds >= 1e-3 else ("µs", 1e6)
        middle, low, high = (f"{float(f'{one * scale:.3g}'):g}" for one in times)
        middle += f" {name}"
    text, digits = f"{middle} ({low} to {high})", ".2f" if ratio >= 0.1 else ".2g"
    return text if row["name"] == peer else f"{text}, **{ratio:{digits}}**"


def machine() -> str:
    """Return a sentence that names the Arignote version and the hardware."""
    return f"Arignote {__version__} measured this on {os.cpu_count()} cores ({processor_name()})."


def refresh(name: str, folder: Path = PAGES) -> None:
    """Measure one table, and rewrite it in its page."""
    result = result_of(find_tables(folder)[name])
    # The page may have been edited during the measurement.
    table = find_tables(folder)[name]
    text, (start, end) = table.block.string, table.block.span("result")
    table.page.write_text(f"{text[:start]}\n{result}\n\n{text[end:]}")
    sys.stdout.write(f"{result}\n")


def main(names: Sequence[str]) -> None:
    """Refresh the named tables; without names, list all."""
    tables = find_tables()
    if not names or not tables.keys() >= set(names):
        listed = "".join(f"\n{name:22}{table.page.name}" for name, table in tables.items())
        sys.exit(f"name one or more of these tables:{listed}")
    for name in names:
        refresh(name)


if __name__ == "__main__":
    main(sys.argv[1:])
