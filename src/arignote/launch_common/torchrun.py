"""What torchrun's options mean for `arignote run`."""

from __future__ import annotations

from arignote.base.errors import UserError
from arignote.base.limits import within_cpu_quota
from arignote.base.topology import allowed_cpus, count_gpus, why_no_gpu
from arignote.config.settings import Launch
from arignote.launch_common.hosts import is_here
from arignote.launch_common.placement import place

COUNTED = ("gpu", "cpu", "auto")
"""The values of --nproc-per-node that count the devices of this host."""
_FOR_SEVERAL_HOSTS = ("--node-rank", "--master-addr", "--local-addr", "--rdzv-")
_USE_HOSTS = "for several hosts, run the command once, with --hosts A:4,B:4 or in an allocation"


def workers_per_host(text: str) -> int:
    """Return the number that a value of --nproc-per-node stands for.

    Raises:
        UserError: it is no such value, or the GPUs cannot be counted.
    """
    if text not in COUNTED:
        try:
            return int(text)
        except ValueError:
            raise UserError(
                f"got --nproc-per-node {text!r}: give a number, gpu, cpu or auto"
            ) from None
    gpus = 0 if text == "cpu" else count_gpus()
    if gpus is None:
        raise UserError(f"--nproc-per-node {text} cannot count AMD's GPUs: give their number")
    if text == "gpu" and not gpus:
        raise UserError(f"--nproc-per-node gpu finds no GPU: {why_no_gpu()}; give a number, or cpu")
    return gpus or within_cpu_quota(len(allowed_cpus()))


def check_nodes(text: str) -> None:
    """Raise a UserError unless this value of --nnodes means one host."""
    if text not in ("1", "1:1"):
        raise UserError(f"got --nnodes {text}, but only 1 is allowed: {_USE_HOSTS}")


def require_one_host(option: str, settings: Launch, *, this_one: bool) -> None:
    """Raise a UserError if the workers would run on other hosts than `option` allows."""
    names = [host.name for host in place(settings).hosts]
    if len(names) > 1 or (this_one and not all(map(is_here, names))):
        raise UserError(
            f"{option} is for {'this' if this_one else 'one'} host, but the workers would run on "
            f"{', '.join(names)}: leave it out, and give the number of workers with -n"
        )


def unknown_option(word: str) -> UserError:
    """Return the error for an option that `arignote run` does not have."""
    name = word.partition("=")[0]
    dashed = name.replace("_", "-")
    if dashed.startswith(_FOR_SEVERAL_HOSTS):
        return UserError(f"{name} is for torchrun's rendezvous: leave it out; {_USE_HOSTS}")
    if dashed == "--max-restarts":
        return UserError(f"{name} is torchrun's option: write --restarts N")
    return UserError(
        f"arignote run has no option {name}: see arignote run --help, and put the script's own "
        "options after its name"
    )
