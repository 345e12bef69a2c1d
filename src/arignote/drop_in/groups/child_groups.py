"""Connect the process groups of workers' child processes when only the master port is open.

Child processes, such as those of `async_save`, would rendezvous at a separate port that the other
hosts cannot reach. Instead, they use the run's store with that port as a key prefix, and forward
their gloo traffic as the workers do. Behind a gate, their stores and gloo groups need none of this.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import urlparse

from arignote.base.errors import UserError
from arignote.base.network import is_loopback_name
from arignote.comm import forwarding
from arignote.comm.connect_mode import has_gate
from arignote.comm.gate.groups import refuse_between_hosts
from arignote.comm.rendezvous import Rendezvous, dist, rendezvous_for, wait_for_workers
from arignote.drop_in.groups.forwarded_groups import backend_of, is_only_for_gpus, opens_ports
from arignote.session.children import Identity

_ADVICE = (
    "A process group created by a child process may only contain children of this run's workers. "
    "For a group within one host, use the address tcp://localhost:PORT instead."
)


def prepare(given: Mapping[str, Any], worker: Identity) -> dict[str, Any]:
    """Return overrides for a child's `init_process_group`. All group members must call this.

    Raises:
        UserError: the group cannot go through the master port.
        LostWorkerError: a child process did not join in time.
    """
    way = forwarding.way_of_worker()
    if way is None:
        if has_gate():
            refuse_nccl_between_hosts(given)
        return {}
    forwarding.stop_forwarding()
    timeout = given.get("timeout") or dist.default_pg_timeout
    rendezvous = rendezvous_for(given, timeout)
    if rendezvous is None:
        return {}
    url = urlparse(rendezvous.init_method)
    if rendezvous.store is None and url.scheme in ("env", "tcp"):
        host = url.hostname or os.environ.get("MASTER_ADDR", "")
        port = url.port or os.environ.get("MASTER_PORT")
        if is_loopback_name(host) and not _means_first_host(host, way, rendezvous, worker):
            return {}
        of_run = dist.TCPStore(way.host, way.port, timeout=timeout)
        # The hosts may refer to the first host by different names.
        place = port if host in (way.master, way.host) else f"{host}:{port}"
        store = dist.PrefixStore(f"{way.start}/children/{place}", of_run)
        rendezvous = replace(rendezvous, store=store)
    members = wait_for_workers(replace(rendezvous, advice=_ADVICE), timeout.total_seconds())
    if len({peer.host for peer in members.peers}) > 1:
        if any(members.gather("backend", opens_ports(given.get("backend")))):
            members.leave()
            raise UserError(
                "child processes of workers can only connect through the master port with the gloo "
                f"backend, but the script uses {given.get('backend') or 'the default backend'}. "
                'Pass backend="gloo" to init_process_group.'
            )
        forwarding.forward_gloo(members, way, reports=False)
    numbers = {"rank": rendezvous.rank, "world_size": rendezvous.size}
    return {"init_method": None, "store": dist.PrefixStore("script", members.store), **numbers}


def refuse_nccl_between_hosts(given: Mapping[str, Any]) -> None:
    """Raise a UserError if a group other than the workers' own would need NCCL between hosts."""
    if given.get("store") is None and is_only_for_gpus(backend_of(given)):
        refuse_between_hosts("NCCL in a separate process group", given.get("init_method"))


def _means_first_host(
    host: str, way: forwarding.Way, rendezvous: Rendezvous, worker: Identity
) -> bool:
    """Return whether a loopback address refers to the first host, as it does with a tunnel."""
    if (rendezvous.init_method[:4], host, rendezvous.size) != ("env:", way.master, worker.size):
        return False
    if rendezvous.rank != worker.rank:
        # If each host had such a group, its members would meet those of the other hosts.
        raise UserError(
            f"a child process of worker {worker.rank} tried to join the run's master address "
            f"{host} with rank {rendezvous.rank}. Use the rank of its parent worker, or pass "
            'init_method="tcp://localhost:PORT" to create a group within this host.'
        )
    return True
