"""Interpret torchrun options, such as `--nproc-per-node`, that are passed to `arignote run`."""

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
_USE_HOSTS = (
    "To train on multiple hosts, run the command once, either with --hosts A:4,B:4 or inside a "
    "scheduler allocation."
)


def workers_per_host(text: str) -> int:
    """Convert a value of `--nproc-per-node`, such as `4` or `gpu`, to a number of workers.

    Raises:
        UserError: the value is invalid, or the GPUs cannot be counted.
    """
    if text not in COUNTED:
        try:
            return int(text)
        except ValueError:
            raise UserError(
                f"invalid value {text!r} for --nproc-per-node: expected a number, gpu, cpu or auto"
            ) from None
    gpus = 0 if text == "cpu" else count_gpus()
    if gpus is None:
        raise UserError(
            f"--nproc-per-node {text} cannot count AMD GPUs. Pass the number of GPUs instead."
        )
    if text == "gpu" and not gpus:
        raise UserError(
            "--nproc-per-node gpu did not find any GPUs (pass a number or cpu instead): "
            f"{why_no_gpu()}"
        )
    return gpus or within_cpu_quota(len(allowed_cpus()))


def check_nodes(text: str) -> None:
    """Raise a UserError unless the value of `--nnodes` specifies a single host."""
    if text not in ("1", "1:1"):
        raise UserError(f"got --nnodes {text}, but only --nnodes 1 is supported. {_USE_HOSTS}")


def require_one_host(option: str, settings: Launch, *, this_one: bool) -> None:
    """Raise a UserError unless all workers run on one host (the local host if `this_one`)."""
    names = [host.name for host in place(settings).hosts]
    if len(names) > 1 or (this_one and not all(map(is_here, names))):
        raise UserError(
            f"{option} only applies to runs on {'the local' if this_one else 'a single'} host, but "
            f"the workers would run on {', '.join(names)}. Remove it and set the number of workers "
            "with -n instead."
        )


def unknown_option(word: str) -> UserError:
    """Return the error for an option that `arignote run` does not have."""
    name = word.partition("=")[0]
    dashed = name.replace("_", "-")
    if dashed.startswith(_FOR_SEVERAL_HOSTS):
        return UserError(
            f"{name} is a torchrun rendezvous option that Arignote does not need, so remove it. "
            f"{_USE_HOSTS}"
        )
    if dashed == "--max-restarts":
        return UserError(f"{name} is a torchrun option. Use --restarts N instead.")
    return UserError(
        f"`arignote run` has no option {name}. If it belongs to your script, put it after the "
        "script name. See `arignote run --help` for the available options."
    )
