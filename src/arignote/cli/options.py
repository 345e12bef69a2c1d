"""Options that several commands share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import click

from arignote.base.devices import ACCELERATOR, EXAMPLE
from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.errors import UserError
from arignote.compat.settings import read_settings, respelled_layer

F = TypeVar("F", bound=Callable[..., Any])


def combined(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return one decorator that adds all these options, in this order."""

    def add(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return add


devices_option = click.option(
    "--devices",
    metavar="D,D",
    help=f"{ACCELERATOR} for the GPUs of each host in turn, or one per worker: {EXAMPLE}.",
)

shares_option = click.option(
    "--shares",
    metavar="A,B,...",
    envvar=SHARES_VARIABLE,
    help="Divide each step's samples among the workers in this ratio.",
)

trust_option = click.option(
    "--trust", is_flag=True, help="Trust the code and programs that the run's folder names."
)

_workers_option = click.option("-n", "-np", "--workers", type=int, help="Number of workers.")

_hosts_options = combined(
    click.option(
        "--servers", type=int, metavar="K", help="Number of parameter servers (easgd, asgd)."
    ),
    click.option("--hosts", metavar="A,B", help="The hosts; B:4 starts four workers on B."),
    click.option("--hostfile", metavar="FILE", help="A file with a host in each line."),
)

where_options = combined(
    _workers_option,
    click.option("--nproc-per-node", "per_node", type=int, help="Number of workers on each host."),
    _hosts_options,
)

set_options = combined(
    click.option(
        "--set",
        "assignments",
        metavar="SECTION.KEY=VALUE",
        multiple=True,
        help="Any setting; repeatable.",
    ),
    click.option("-c", "--config", metavar="FILE", help="Settings from a TOML file."),
)

_start_options = combined(
    set_options,
    click.option(
        "--restarts", type=int, metavar="N", help="How often to go on after a worker has died."
    ),
    click.option(
        "--spares", type=click.IntRange(0), metavar="K", help="Slots to keep free for a lost host."
    ),
    click.option(
        "--min-workers", type=int, metavar="M", help="Go on with so many if a host is lost."
    ),
    click.option("--dry-run", is_flag=True, help="Print the command that would start the workers."),
)

placement_options = combined(where_options, _start_options)

torchrun_placement_options = combined(
    _workers_option,
    click.option(
        "--nproc-per-node",
        "--nproc_per_node",
        "per_node",
        metavar="N|gpu|cpu|auto",
        help="Number of workers on each host.",
    ),
    _hosts_options,
    _start_options,
    click.option("--standalone", is_flag=True, help="Use one host."),
    click.option("--nnodes", metavar="1", help="Use one host; for more, give --hosts."),
    click.option(
        "--master-port",
        "--master_port",
        type=click.IntRange(1, 65535),
        metavar="PORT",
        help="MASTER_PORT of the workers.  [default: a free one]",
    ),
)


def given_layers(
    given: Mapping[str, Any], named: Mapping[str, Any], saved: dict[str, Any] | None = None
) -> list[tuple[str, Any]]:
    """The layers of settings on the command line, lowest first, each with its origin.

    Args:
        given: values of the options above.
        named: values of a command's other options, by setting (`train.epochs`); None if not given.
        saved: the settings of a run that is resumed.

    Raises:
        UserError: a mistake in one of them.
    """
    from arignote.config.load import nest, parse_set, section_of
    from arignote.launch_common.hosts import launch_section
    from arignote.launch_common.placement import launch_layer

    config = given["config"]
    options = nest({key: value for key, value in named.items() if value is not None}, "")
    lower: list[tuple[str, Any]] = [] if config is None else [(config, read_settings(Path(config)))]
    lower.append(("--set", parse_set(given["assignments"])))
    sections = [section_of(layer, "launch") for _, layer in lower]
    if given.get("spares") and any({"workers", "servers"} & each.keys() for each in sections):
        raise UserError("with --spares, give launch.workers and launch.servers as -n and --servers")
    below = launch_section([saved or {}, *(layer for _, layer in lower)])
    options["launch"] = launch_layer(given, below)
    return [(origin, respelled_layer(layer)) for origin, layer in [*lower, ("", options)]]
