"""Click classes that group options or commands under headings in the `--help` output."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click


class Sectioned(click.Command):
    """A click command whose help text groups its options under headings.

    `sections` maps each heading to its option names. Other options go at the end of the first
    section.
    """

    def __init__(
        self, *arguments: Any, sections: Mapping[str, Sequence[str]], **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._sections = sections

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        records = {one.name: one.get_help_record(ctx) for one in options}
        rows = [[records.pop(name) for name in names] for names in self._sections.values()]
        rows[0] += records.values()
        for heading, found in zip(self._sections, rows, strict=True):
            with formatter.section(heading):
                formatter.write_dl([row for row in found if row is not None])


class SectionedGroup(click.Group):
    """A click group whose help text lists its commands under the headings in `sections`."""

    def __init__(
        self, name: str, sections: Mapping[str, Sequence[click.Command]], **options: Any
    ) -> None:
        commands = [command for section in sections.values() for command in section]
        super().__init__(name, commands, **options)
        self._sections = sections

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        # Use the same name column width in all sections, and the same margin as click.
        longest = max(map(len, self.commands))
        limit = formatter.width - 6 - longest
        for heading, commands in self._sections.items():
            rows = [
                (f"{command.name:{longest}}", command.get_short_help_str(limit))
                for command in commands
            ]
            with formatter.section(heading):
                formatter.write_dl(rows)
