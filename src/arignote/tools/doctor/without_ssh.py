"""The checks of `arignote doctor --nnodes`, which the user starts on each host like torchrun."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

from pydantic import BaseModel

from arignote.base import accelerator
from arignote.base.devices import CPU
from arignote.base.env_vars import CONNECT_VARIABLE, SHARES_VARIABLE
from arignote.base.errors import LostWorkerError, UserError
from arignote.base.network import interface_addresses, is_loopback_name
from arignote.base.rule_names import AUTO_RULE, RULE_VARIABLE
from arignote.comm import (
    agreement,
    connect_mode,
    forwarding,
    master_port,
    nccl_setup,
    waiting,
)
from arignote.comm.base import Communicator
from arignote.comm.gloo import connect
from arignote.comm.interfaces import (
    INTERFACE_VARIABLE,
    Endpoint,
)
from arignote.comm.rendezvous import Members, Rendezvous, dist, first_line, wait_for_workers
from arignote.launch.network_check import missing_interfaces
from arignote.launch_common import deepspeed_compilers
from arignote.tools.doctor import speeds
from arignote.tools.doctor.checks import LinkReport

_MEASURE_SECONDS = 60.0
"""The extra timeout for a host that is running measurements."""
_FAST_MBIT = 5000
"""Half the rate of 10-gigabit Ethernet. `auto` is suggested only for slower links."""


class Findings(BaseModel):
    """The combined results of `arignote doctor --nnodes`, which every host receives."""

    hosts: dict[str, dict[str, Any]] = {}
    links: list[LinkReport] = []
    links_left_out: int = 0
    variables: dict[str, dict[str, str]] = {}
    """The environment variables to set on each host."""
    tunnels: dict[str, str] = {}
    """The ssh command that must keep running on each host that connects through a tunnel."""
    advice: list[str] = []
    notes: list[str] = []
    """Findings that do not stop a run."""


def examine_together(
    master: tuple[str, int],
    rank: int,
    size: int,
    *,
    workers: int,
    timeout_seconds: float,
    link_seconds: float,
) -> Findings:
    """Connect to the other hosts, then test the network and speeds. All hosts must call this.

    Args:
        master: the address and the port of the first host.
        workers: how many workers this host will have.

    Raises:
        UserError: the port is in use, or the versions of Arignote cannot work together.
    """
    found = Findings()
    absence = (
        "start this command on every host, each with a different --node-rank, and check that no "
        f"firewall blocks port {master[1]} on {master[0]}. {_through_ssh(*master)}"
    )
    try:
        store = _open_store(master, rank, timeout_seconds)
        rendezvous = Rendezvous(rank, size, store=store, advice=absence)
        members = wait_for_workers(rendezvous, timeout_seconds)
        members.refuse(agreement.conflicts(members.notes, [CONNECT_VARIABLE]))
        seconds = timeout_seconds + _MEASURE_SECONDS
        endpoints = forwarding.take_way(members, seconds, uses_nccl=_has_nccl())
        _describe(found, members, endpoints)
        problems = forwarding.direct_failures(members, endpoints) if endpoints else []
        found.advice += problems
        if problems:
            members.leave()
            return found
        comm = connect(members, endpoints, seconds)
        found.links = speeds.measure_links(comm, link_seconds)
        found.links_left_out = size * (size - 1) // 2 - len(found.links)
        measured = comm.allgather_object(speeds.measure_workers(workers), "the hosts' speeds")
        by_host = []
        for facts, its in zip(found.hosts.values(), measured, strict=True):
            by_host.append([speeds.Speed(*one) for one in its["speeds"]])
            facts |= {key: value for key, value in its.items() if key != "speeds"}
            facts["gflops"] = [one.mean for one in by_host[-1]]
        found.advice += _missing_gpus(found)
        most_workers = max(comm.allgather_object(workers, "the numbers of workers"))
        given = members.notes[0][RULE_VARIABLE]
        shares = speeds.unequal_shares(by_host)
        rule = _rule(found, given, most_workers)
        _suggest_variables(found, rule, shares, endpoints or [])
        if members.remote:
            _suggest_forwarding(found, comm, master)
        if not comm.is_forwarded:
            _examine_nccl(found, comm)
        comm.close()
    except LostWorkerError as error:
        found.advice.append(str(error))
    return found


def _open_store(master: tuple[str, int], rank: int, seconds: float) -> Any:
    master_port.check_address(*master)
    connect_mode.keep_on_loopback()
    if rank > 0:
        _wait_for_port(*master, seconds)
    timeout = timedelta(seconds=seconds)
    # The first host listens on all addresses, and may be unable to reach the one that others use.
    address = master[0] if rank else "localhost"
    try:
        with master_port.for_run(may_span_hosts=True):
            return dist.TCPStore(
                address, master[1], is_master=rank == 0, timeout=timeout, wait_for_workers=False
            )
    except RuntimeError as error:
        raise UserError(
            f"cannot listen on port {master[1]} of {master[0]} ({first_line(error)}). Stop the "
            "program that is using the port, or pass a different --master-port on all hosts."
        ) from None


def _wait_for_port(host: str, port: int, seconds: float) -> None:
    with waiting.notice(waiting.waiting_for_master(host, port)):
        cause = master_port.wait_for_port(host, port, seconds)
    if cause:
        raise LostWorkerError(
            f"this host cannot reach port {port} on {host} ({cause}). Check that --master-addr is "
            "correct, that this command is running there with --node-rank 0, and that the firewall "
            f"allows the port. {_through_ssh(host, port)}"
        )


def _through_ssh(host: str, port: int) -> str:
    first = "FIRST_HOST" if is_loopback_name(host) else host
    recipe = connect_mode.tunnel_recipe(first, port)
    return f"If the hosts can only reach each other over ssh, {recipe}."


def _describe(found: Findings, members: Members, endpoints: Sequence[Endpoint] | None) -> None:
    """Add each host's versions and network interface to `found`, with advice on any mismatches."""
    notes = members.notes
    for note, peer in zip(notes, members.peers, strict=True):
        name = f"{peer.host} (node {peer.rank})" if peer.host in found.hosts else peer.host
        found.hosts[name] = {"arignote": note["Arignote"], "torch": note["torch"]}
        if endpoints is None:
            found.hosts[name] |= {"interface": "none needed", "address": "the master port"}
        else:
            one = endpoints[peer.rank]
            found.hosts[name] |= {"interface": one.interface, "address": one.address}
    found.advice += agreement.conflicts(notes, agreement.RULE_VARIABLES)
    found.advice += agreement.conflicts(notes)
    found.advice += agreement.harmless_differences(notes)
    own = {members.peers[members.rank].host: interface_addresses()}
    missing = list(missing_interfaces(own, [], [nccl_setup.INTERFACE_VARIABLE]))
    for lines in members.gather("nccl", missing):
        found.advice += lines
    for host, lacks in zip(
        found.hosts, members.gather("deepspeed", deepspeed_compilers.missing()), strict=True
    ):
        found.notes += deepspeed_compilers.notes(host, lacks)


def _missing_gpus(found: Findings) -> Iterator[str]:
    """Yield advice for each host whose GPU does not work, or that has no GPU while others do."""
    with_gpus = [host for host, facts in found.hosts.items() if set(facts["devices"]) - {CPU}]
    for host, facts in found.hosts.items():
        if problem := facts.get("gpu_problem"):
            yield f"torch cannot use the GPUs on {host}: {problem}"
        elif with_gpus and host not in with_gpus:
            yield (
                f"torch found a GPU on {with_gpus[0]} but not on {host}. Run `arignote doctor` on "
                f'{host} to see why, or use the "gloo" backend on all hosts.'
            )


def _has_nccl() -> bool:
    return accelerator.available() and bool(accelerator.nccl_version())


def _examine_nccl(found: Findings, comm: Communicator) -> None:
    """Record NCCL's versions and interfaces if all hosts have NCCL. All ranks must call this."""
    what = "the trial of NCCL's interfaces"
    if not all(comm.allgather_object(_has_nccl(), what)):
        return
    setup = nccl_setup.examine(comm, what)
    found.advice += setup.problems
    for host, version, one in zip(found.hosts, setup.versions, setup.endpoints, strict=True):
        found.hosts[host] |= {"nccl": version, "nccl_interface": one.interface}
        if better := setup.better_interfaces.get(one.host):
            found.variables[host][nccl_setup.INTERFACE_VARIABLE] = better


def _rule(found: Findings, given: str, most_workers: int) -> str:
    """Return the rule to suggest: the user's choice, or else `auto` if the network is slow."""
    is_slow = any(min(link.there_mbit, link.back_mbit) < _FAST_MBIT for link in found.links)
    rule = given or (AUTO_RULE if is_slow else "")
    # With bsp inside each host, only one worker per host sends trickle's updates.
    if most_workers > 1 and rule.partition(":")[0] == "trickle":
        return f"bsp/{rule}"
    return rule


def _suggest_variables(
    found: Findings, rule: str, shares: str, endpoints: Sequence[Endpoint]
) -> None:
    common = {RULE_VARIABLE: rule} if rule else {}
    if shares:
        # Uneven batch sizes require a rule, and bsp gives the same result as DDP.
        common = {RULE_VARIABLE: rule or "bsp", SHARES_VARIABLE: shares}
    found.variables = {host: dict(common) for host in found.hosts}
    for host, endpoint in zip(found.hosts, endpoints, strict=False):
        if endpoint.is_chosen:
            # Arignote would choose this interface in a run with a rule, but plain torch would not.
            found.variables[host][INTERFACE_VARIABLE] = endpoint.interface


def _suggest_forwarding(found: Findings, comm: Communicator, master: tuple[str, int]) -> None:
    """Suggest tunnels and a connection mode for forwarded traffic. All ranks must call this."""
    (_, first_port), *others = comm.allgather_object(master, "the master addresses")
    first, *hosts = found.hosts
    for host, (address, port) in zip(hosts, others, strict=True):
        if is_loopback_name(address):
            found.tunnels[host] = connect_mode.tunnel_command(first, port, first_port)
    if not (found.tunnels or comm.is_forwarded):
        return
    mode = connect_mode.TUNNEL if len(found.tunnels) == len(hosts) else connect_mode.ONE_PORT
    for variables in found.variables.values():
        variables[CONNECT_VARIABLE] = mode
