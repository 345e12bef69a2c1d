"""The command `doctor`."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from arignote.base.errors import UserError
from arignote.base.rule_names import RULE_VARIABLE
from arignote.cli.options import given_layers, set_options, where_options
from arignote.cli.run import ssh_job
from arignote.compat.reports import doctor_keys

if TYPE_CHECKING:
    from arignote.config.settings import Launch
    from arignote.ssh.job import Job
    from arignote.tools.doctor.checks import Diagnosis, LinkReport

_NODE_OPTIONS = ("nnodes", "node_rank", "master_addr")
_MOST_WORKERS = 1024


@click.command(short_help="What this machine, or each host, has and lacks.")
@where_options
@click.option(
    "--nnodes",
    type=click.IntRange(2, 1024),
    metavar="N",
    help="Without ssh: the number of hosts on which you start this command.",
)
@click.option("--node-rank", "--node_rank", type=click.IntRange(0), help="This host's number.")
@click.option("--master-addr", "--master_addr", metavar="HOST", help="The address of host 0.")
@click.option(
    "--master-port",
    "--master_port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="The port on which host 0 listens.  [default: a free one; with --nnodes 29500]",
)
@set_options
@click.option(
    "--timeout",
    type=click.FloatRange(1, 3600),
    default=60.0,
    show_default=True,
    help="Seconds that a host may take to answer.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0, 3600),
    default=60.0,
    show_default=True,
    help="After this time, no further link between hosts is measured.",
)
@click.option(
    "--train",
    is_flag=True,
    help="Instead, check the kernels, train small models, and write a report.",
)
@click.option("--patches", is_flag=True, help="Instead, list what we may replace in a worker.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object instead of a table.")
def doctor(timeout: float, seconds: float, train: bool, as_json: bool, **given: Any) -> int:
    """Report software, cores, memory and GPUs, with advice for what is wrong.

    With --hosts or --hostfile, it reaches the hosts over ssh as `arignote run --rule auto` does,
    and also measures their links and speeds. It checks MPI where one is installed, and needs it
    only in an allocation (Slurm, LSF, PBS) or with --set launch.launcher=mpirun. The exit code is
    1 if anything is wrong.

    Without ssh or MPI, start it on each host with torchrun's --nnodes, --node-rank and
    --master-addr. It then tests interfaces and ports, measures the links and the hosts, and prints
    the variables to set.
    """
    from arignote.config.load import resolve
    from arignote.tools.doctor import checks, over_ssh
    from arignote.tools.doctor.launching import asks_for_mpi

    if given.pop("patches"):
        return _list_patches(as_json=as_json)
    node = {name: given.pop(name) for name in _NODE_OPTIONS}
    if any(value is not None for value in node.values()):
        node["master_port"] = given.pop("master_port")
        workers = given.pop("per_node")
        _check_node(node, workers, has_other_options=train or any(given.values()))
        return _examine_together(node, workers or 1, timeout, seconds, as_json=as_json)
    settings = resolve(given_layers(given, {})).launch
    has_hosts = settings.hosts or settings.hostfile or settings.launcher == "ssh"
    is_over_ssh = bool(has_hosts) and not asks_for_mpi(settings)
    if given["master_port"] and not is_over_ssh:
        raise UserError("--master-port only serves --nnodes, and --hosts over ssh: leave it out")
    if train:
        return _try_training(given, timeout, as_json=as_json)
    if is_over_ssh:
        job = _job(settings, given)
        found = over_ssh.examine(job, timeout_seconds=timeout, link_seconds=seconds)
    else:
        found = checks.examine(settings, timeout_seconds=timeout, link_seconds=seconds)
    if as_json:
        click.echo(json.dumps(doctor_keys(found.model_dump()), indent=1))
        return 1 if found.advice else 0
    _echo_hosts(found, is_over_ssh=is_over_ssh)
    if found.mpi:
        click.echo("MPI job")
        _echo_rows(found.mpi)
    if found.way:
        click.echo(f"the workers connect {found.way}")
    # If a run has not started, it is not for lack of time that links are missing.
    _echo_links(found.links, found.links_left_out if found.workers or not is_over_ssh else 0)
    for line in found.notes:
        click.echo(f"note: {line}")
    return _echo_advice(found.advice)


def _job(settings: Launch, given: dict[str, Any]) -> Job:
    """Return the hosts and the settings as `arignote run` understands them."""
    return ssh_job(settings, [], {}, given | {"spares": None})


def _echo_hosts(found: Diagnosis, *, is_over_ssh: bool) -> None:
    for host, facts in found.hosts.items():
        click.echo(host if facts else f"{host} {'cannot run' if is_over_ssh else 'did not answer'}")
        if facts:
            # Under MIG, and with unified memory, NVML tells no sizes.
            gpus = [
                g["name"] + (f" ({g['free_gib']} of {g['gib']} GiB free)" if g["gib"] else "")
                for g in facts.gpus
            ]
            rows = {
                "login": f"{facts.user} on {facts.node}",
                "executable": facts.executable,
                **facts.software,
                "cores": facts.cores,
                **facts.topology,
                "free memory": f"{facts.free_memory_gib} of {facts.memory_gib} GiB",
                "free /dev/shm": f"{facts.free_shared_memory_gib} GiB",
                "interfaces": ", ".join(" ".join([n, *a]) for n, a in facts.addresses.items()),
                "GPUs": ", ".join(gpus) or f"none ({facts.gpu_problem})",
                "C compiler": facts.c_compiler,
            }
            if is_over_ssh and str(rows.get("MPI")).startswith("unusable"):
                rows["MPI"] = "none that works, and a run over ssh needs none"
            for rank, worker in enumerate(found.workers):
                if worker.host == host:
                    rows[f"worker {rank}"] = f"{worker.device}, {worker.gflops:,.0f} GFLOP/s"
            # Only MPI needs routes to the hosts' names, which for ssh may be aliases.
            if facts.ways and not is_over_ssh:
                ways = (f"{way or 'none'} to {other}" for other, way in facts.ways.items())
                rows["routes"] = ", ".join(ways)
            if facts.clock_seconds is not None:
                rows["clock"] = f"{facts.clock_seconds * 1e3:+.1f} ms"
            _echo_rows(rows)


def _check_node(node: dict[str, Any], workers: int | None, *, has_other_options: bool) -> None:
    for name in _NODE_OPTIONS:
        if node[name] is None:
            raise UserError(
                f"--{name.replace('_', '-')} is missing: give --nnodes, --node-rank and "
                "--master-addr on each host, as for torchrun"
            )
    if node["node_rank"] >= node["nnodes"]:
        raise UserError(f"got --node-rank {node['node_rank']}: give 0 to {node['nnodes'] - 1}")
    if workers is not None and not 1 <= workers <= _MOST_WORKERS:
        raise UserError(f"got --nproc-per-node {workers}: give 1 to {_MOST_WORKERS}")
    if has_other_options:
        raise UserError(
            "--nnodes starts no workers: leave out --train, --hosts, --hostfile, -n, --servers "
            "and settings, and give this host's number of workers with --nproc-per-node"
        )


def _examine_together(
    node: dict[str, Any], workers: int, timeout: float, seconds: float, *, as_json: bool
) -> int:
    from arignote.tools.doctor.without_ssh import examine_together

    found = examine_together(
        (node["master_addr"], node["master_port"] or 29500),
        node["node_rank"],
        node["nnodes"],
        workers=workers,
        timeout_seconds=timeout,
        link_seconds=seconds,
    )
    if as_json:
        click.echo(json.dumps(found.model_dump(), indent=1))
        return 1 if found.advice else 0
    for host, facts in found.hosts.items():
        click.echo(host)
        rows = dict(facts)
        measured = zip(rows.pop("devices", []), rows.pop("gflops", []), strict=True)
        for local_rank, (device, gflops) in enumerate(measured):
            rows[f"local rank {local_rank}"] = f"{device}, {gflops:,.0f} GFLOP/s"
        _echo_rows(rows)
    _echo_links(found.links, found.links_left_out)
    for host, command in found.tunnels.items():
        click.echo(f"on {host}: keep the tunnel open, as with `{command}`")
    for host, variables in found.variables.items():
        words = (f"{name}={shlex.quote(value)}" for name, value in variables.items())
        if variables:
            click.echo(f"on {host}: export {' '.join(words)}")
    has_rule = any(RULE_VARIABLE in variables for variables in found.variables.values())
    if found.links and not has_rule:
        click.echo("the measured links are fast: set no rule, and use plain DDP or FSDP")
    return _echo_advice(found.advice)


def _echo_links(links: Sequence[LinkReport], left_out: int) -> None:
    for link in links:
        click.echo(
            f"link {link.first} - {link.second}: {link.there_mbit:,.0f} Mbit/s there, "
            f"{link.back_mbit:,.0f} back, latency {link.latency_us:,.0f} µs"
        )
    if left_out:
        click.echo(f"{left_out} links were not measured within --seconds")


def _echo_advice(advice: Sequence[str]) -> int:
    """Print the advice, and return the exit code."""
    for line in advice:
        click.echo(f"advice: {line}")
    if not advice:
        click.echo("nothing is wrong")
    return 1 if advice else 0


def _try_training(given: dict[str, Any], timeout: float, *, as_json: bool) -> int:
    from arignote.base.topology import count_gpus
    from arignote.config.load import resolve
    from arignote.launch_common.hosts import allocation_layer
    from arignote.tools.doctor import over_ssh, self_test
    from arignote.tools.doctor.launching import asks_for_mpi
    from arignote.tools.doctor.report_file import write_report

    lowest = {"launch": {"workers": max(2, count_gpus() or 0)}}
    layers = given_layers(given, {})
    allocated = allocation_layer([layer for _, layer in layers], {})
    settings = resolve([("", lowest), ("", allocated), *layers]).launch
    if asks_for_mpi(settings):
        trial, details = self_test.try_training(settings)
    else:
        if settings.hosts or settings.hostfile:
            # The hosts get the workers of the user's run, which may be more than `lowest`.
            settings = resolve(layers).launch
        trial, details = over_ssh.try_training(_job(settings, given), timeout_seconds=timeout)
    click.echo(json.dumps(vars(trial), indent=1) if as_json else trial.text())
    file = write_report(trial.text(), details)
    click.echo(f"arignote: {file} has these results and the details, for a bug report", err=True)
    return 1 if trial.problems else 0


def _list_patches(*, as_json: bool) -> int:
    from arignote.base.internals.registry import REASONS

    if as_json:
        raise UserError("--patches only prints a table: leave out --json")
    for reason, targets in REASONS.items():
        click.echo(reason)
        _echo_rows({f"{owner:<23}": names for owner, names in targets.items()})
    return 0


def _echo_rows(rows: dict[str, Any]) -> None:
    for name, value in rows.items():
        click.echo(f"  {name:<14} {value}")
