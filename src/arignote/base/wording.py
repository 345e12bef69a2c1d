"""The lines about the training that `arignote run` prints for an unchanged script.

They stand together, in the order of a run, so that they can be read as one text. A line begins with
what it means to the user. The reason or the advice follows, and a rule's options come last.
"""

from __future__ import annotations

from collections.abc import Sequence

from arignote.base.errors import quantity

TWO_ROWS = 160 - len("arignote: ")
"""The most characters that a line of a good run has."""

# The start


def starting(workers: dict[str, int], how: str) -> str:
    """Return the line with the number of workers on each host, and `how` they connect."""
    counts = ", ".join(f"{count} on {host}" for host, count in workers.items())
    start = f"starting {quantity(sum(workers.values()), 'worker')}"
    if len(line := f"{start}: {counts}; they connect {how}") <= TWO_ROWS:
        return line
    return f"{start} on {quantity(len(workers), 'host')}; they connect {how}"


def lightning_joins(name: str, workers: int, nodes: int, devices: int) -> str:
    """Return the line for a Trainer or a Fabric, the `name`, that we have given all workers."""
    return (
        f"Lightning uses all {workers} workers, as if the script had given its {name} "
        f"num_nodes={nodes} and devices={devices}"
    )


# The rule


def rule_may_help(megabytes: float) -> str:
    """Return the line for a run without a rule, whose gradients have this size."""
    return (
        f"each step waits for the link, for {megabytes * 8:,.0f} ms or more at 1 Gbit/s, because "
        f"DDP averages {megabytes:,.0f} MB of gradients between the hosts; if that is too long, "
        "add --rule auto"
    )


def stays_plain(model: str, reason: str, rule: str) -> str:
    """Return the line for a model that qsgd leaves to DDP."""
    return f"the rule changes nothing, because {reason}; {rule} leaves {model} as plain DDP"


def gradients_travel(
    model: str, bits: int, sizes: tuple[str, str], hosts: int, share: float, *, is_fixed: bool
) -> str:
    """Return qsgd's line without its end, which `with_bits` adds.

    Args:
        sizes: what a host sends in a step, and what it would send with 32 bits.
        share: the share of a step that waits for the gradients.
        is_fixed: whether the user has set the bits.
    """
    how = f"in {bits} bits: {sizes[0]} instead of" if bits < 32 else "unchanged:"
    why = "the link would hold up the steps, so " if bits < 32 else "the link is fast enough, so "
    if bits == 32 and share >= 0.1:
        why = "rounding would save no time, so "
    return (
        f"{'' if is_fixed else why}the gradients of {model} travel {how} {sizes[1]} from each of "
        f"{hosts} hosts in a step, and {share:.0%} of a step waits for them"
    )


def with_bits(line: str, bits: int, *, advises_auto: bool) -> str:
    """Complete the line of `gradients_travel`."""
    if advises_auto:
        line += "; the rule auto hides that where it pays, but lets the workers' weights differ"
    return f"{line} (qsgd:bits={bits})"


def auto_stays(model: str, reason: str, option: str) -> str:
    """Return the line for a model that stays with qsgd, which `option` would choose at once."""
    return (
        f"the workers go on averaging every step, because {reason}; auto keeps {model} with "
        f"qsgd, and {option} repeats this choice"
    )


def hardly_waits(share: float) -> str:
    """Return a reason for `auto_stays`; `share` of a step waits."""
    return f"only {share:.0%} of a step waits for the link in a trial with 4 bits"


def link_is_not_the_cause(share: float) -> str:
    """Return another such reason."""
    return (
        f"{share:.0%} of a step waits, but probably for busy cores or because the steps are short, "
        "since the link is fast"
    )


def slow(seconds: tuple[float, float]) -> str:
    """Return the usual reason of a hand-over; `seconds` has a step's time before and after it."""
    before, after = (f"{1e3 * one:,.0f} ms" for one in seconds)
    times = f": a step should now take about {after} instead of {before}" * (before != after)
    return f"the link is slow, so the workers stop waiting for it{times}"


BESIDE_TRICKLE = "an earlier model goes on under trickle, so the workers stop waiting for this one"


def auto_hands_over(model: str, steps: int, reason: str, rule: str, option: str) -> str:
    """Return the line of a hand-over."""
    return (
        f"{reason}, but their weights will differ; auto hands {model} over to {rule} after "
        f"{steps} steps, and {option} repeats this choice"
    )


def takes_over(effects: Sequence[str], rule: str, what: str) -> str:
    """Return the first line of a rule with a session, which has these `effects` for the user."""
    return f"{'; '.join(effects or ['all workers train one model'])}; {rule} takes over {what}"


def trickle_sends(sender: str, size: str, reason: str, remark: str, spec: str) -> str:
    """Return the line with the amount that trickle sends."""
    return f"{sender} sends {size} in a step ({reason}){remark} · {spec}"


# What the run gains


def gain(
    hosts: int, factor: float, samples: tuple[int, int], cause: str, *, has_ended: bool
) -> str:
    """Return the line with the estimated gain.

    Args:
        samples: those of a step on all hosts, and on this one alone; 0 if they are unknown.
        cause: what costs most, from one of the functions below; empty if the gain is good.
    """
    train, has = ("have trained", "had") if has_ended else ("train", "has")
    parts = [f"{hosts} hosts {train} {_times(factor)} as fast as this one alone would (estimated)"]
    if samples[0]:
        parts.append(f"a step {has} {samples[0]:,} samples instead of {samples[1]:,}")
    return "; ".join(filter(None, [*parts, cause]))


def _times(factor: float) -> str:
    return f"{factor:.2f} times" if factor < 0.95 else f"{factor:.1f} times"


def is_slower(slow: str, fast: str, share: float) -> str:
    """Return the cause for a slow host or worker, without its advice."""
    return f"{slow} has {share:.0%} of the speed of {fast}, and holds the others up"


def shares_would_help(option: str, factor: float, fast: str, *, knows_loader: bool) -> str:
    """Return the advice for `is_slower`; `factor` is the gain with the shares."""
    needs = "" if knows_loader else ", and the script a DataLoader with a DistributedSampler"
    return (
        f"{option} would divide the batches to match, and raise the gain to as much as "
        f"{_times(factor)}, but {fast} then needs more memory{needs}"
    )


TOO_FEW_FOR_SHARES = "with a larger batch, shares could divide it to match"
NO_SHARES = "FSDP cannot give it a smaller batch, so use hosts of the same speed"
_LONGER_STEPS = "use larger batches, or accumulate the gradients of several with no_sync"


def link_costs(share: float, auto: str) -> str:
    """Return the cause for a slow link; `auto` chooses that rule, if the run does not have it."""
    return f"{share:.0%} of a step waits for the link: {f'use {auto}' if auto else _LONGER_STEPS}"


def script_waits(share: float) -> str:
    """Return the cause for a script that communicates itself."""
    return (
        f"the script's or its framework's own collectives take {share:.0%} of a step: call them "
        "less often, for example by logging less often"
    )


def steps_are_short(seconds: float, share: float) -> str:
    """Return the cause for a rule whose own work is large beside a step."""
    return (
        f"a step of {1e3 * seconds:,.0f} ms is so short that the exchange takes {share:.0%} of it: "
        f"{_LONGER_STEPS}"
    )


# Weights that should be equal


def weights_differ(
    model: str, names: Sequence[str], workers: tuple[str, str], steps: tuple[int, int]
) -> str:
    """Return the warning of qsgd.

    Args:
        steps: the first and the last one in which it may have begun; 0 stands for the start.
    """
    return (
        f"the workers' weights of {model} differ {_where(names, workers, steps)}, and qsgd does "
        "not bring them together: one host probably has other code, settings or files, such as a "
        "checkpoint of its own, or the script changes weights or gradients with a worker's own "
        "values"
    )


def frozen_weights_differ(
    model: str,
    names: Sequence[str],
    workers: tuple[str, str],
    steps: tuple[int, int],
    option: str,
) -> str:
    """Return the warning of trickle; see `weights_differ`. The `option` chooses qsgd."""
    return (
        f"the workers' frozen weights of {model} differ {_where(names, workers, steps)} of "
        "trickle, which never sends them: that does no harm to a moving average, but if the "
        "script merges adapters into them, each worker trains another model, so use "
        f"{option}"
    )


def _where(names: Sequence[str], workers: tuple[str, str], steps: tuple[int, int]) -> str:
    first, last = steps
    since = f"step {last}" if first >= last else f"one of the steps {first} to {last}"
    more = f" and {len(names) - 1:,} more" * (len(names) > 1)
    return (
        f"between {workers[0]} and {workers[1]}, in {names[0]}{more}, "
        f"since {since if first else 'the start'}"
    )


# Workers that train alone

ALONE = "the workers do not train together"
"""The beginning of each such line. It is about the whole run, whichever worker prints it."""
_GUIDE = "docs/ddp-scripts.md#from-one-gpu-to-ddp"
_NO_GROUP = "has created no process group"
NO_DDP = (
    f"the script {_NO_GROUP}: it needs init_process_group, a device for each worker, "
    f"DistributedDataParallel and a DistributedSampler, as {_GUIDE} shows"
)
NO_WRAPPER = (
    "the script has wrapped no module in DistributedDataParallel: it needs that, a device for "
    f"each worker and a DistributedSampler, as {_GUIDE} shows"
)
WRAPPER_NOT_CALLED = (
    "no synchronizing backward pass has gone through the script's DistributedDataParallel "
    "wrapper: call the wrapper, not its module"
)
DDP_IS_OFF = (
    f"the program knows DDP but {_NO_GROUP}, perhaps since it counts only this host's GPUs: turn "
    "on its option for distributed training, or let it take the number of workers from WORLD_SIZE"
)
ACCELERATE_NEEDS_RULE = "Accelerate and the Trainer leave out DDP on CPUs: add --rule auto"
NOT_ATTACHED = (
    "they have never exchanged anything: pass the model and its optimizer to arignote.attach, or "
    "wrap the model in DistributedDataParallel"
)
SPAWNS = (
    "the script starts processes of its own, as mp.spawn does, and each host counts them from 0: "
    "we have started the workers already, so call the function directly, with the rank from "
    "LOCAL_RANK as its device, and give init_process_group only the backend"
)
COUNTS_OWN_GPUS = (
    "each host has a process group with a rank 0 of its own, as if the program counted only that "
    "host's GPUs: give init_process_group only the backend, so that it reads RANK and WORLD_SIZE"
)
HAVE_TRAINED_ALONE = (
    "the workers have not trained together: each has trained a model of its own, and a line above "
    "says what to change"
)


def alone(cause: str, option: str = "") -> str:
    """Return the line for one of the causes above; `option` names the rule, if there is one."""
    return f"{ALONE}, because {cause}" + (f"; {option} has had no effect so far" if option else "")


def lightning_trains_alone(name: str, nodes: int, devices: int) -> str:
    """Return the line for a later Trainer or Fabric that trains on one device."""
    return alone(
        f"only the script's first {name} gets all workers from us: give this one "
        f"num_nodes={nodes} and devices={devices}"
    )


def rule_had_no_effect(rule: str) -> str:
    """Return the error at the end of a run in which the rule has trained nothing."""
    return (
        "the workers have not trained together, because no DistributedDataParallel module has "
        f"trained: see {_GUIDE}, or leave out the rule; --rule {rule} had no effect"
    )


# Failures and restarts


def restarting(cause: str, number: int, most: int, *, has_trainer: bool) -> str:
    """Return the line before a restart; `has_trainer` if a Hugging Face Trainer was training."""
    duty = "" if has_trainer else ", and must load its own checkpoint"
    return (
        f"{cause}; the script starts again from its first line{duty} (restart {number} of {most})"
    )


def trainer_takes_folder(folder: str) -> str:
    """Return the line for workers whose `output_dir` differs only in a date or a time."""
    return f"the workers' output_dir differs in a date or time, so all take worker 0's: {folder}"


def trainer_has_two_folders(first: str, rank: int, other: str) -> str:
    """Return the warning for any other difference."""
    return (
        f"worker {rank} will not find the checkpoints in {first}, because its output_dir is "
        f"{other}: give all workers the same one"
    )


def trainer_goes_on(checkpoint: str, *, has_finished: bool) -> str:
    """Return the line for a call of `train` that finds a checkpoint of its own after a restart."""
    if has_finished:
        return f"this training had finished before the restart, so the Trainer loads {checkpoint}"
    return f"the Trainer goes on from {checkpoint}, which it has saved before the restart"


def trainer_begins_again(folder: str) -> str:
    """Return the line for a call of `train` that finds none."""
    return (
        f"the training begins again at step 0, because it has left no checkpoint in {folder} that "
        "is complete on all hosts, and has the optimizer's state"
    )


def failed_everywhere(traceback: str) -> str:
    """Return the text for an exception that the workers of all hosts have raised."""
    return f"the script has failed with the same error on every host:\n{traceback}"
