"""The lines about the training that `arignote run` prints for an unchanged script.

They stand together, in the order of a run, so that they can be read as one text. A line begins with
what it means to the user. The reason or the advice follows, and a rule's options come last.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction

from arignote.base.errors import quantity, shorten

TWO_ROWS = 160 - len("arignote: ")
"""The most characters that a line of a good run has."""


def _fit(line: str, *details: str, model: str = "") -> str:
    """Append those details for which there is room, or else shorten the name of the `model`."""
    if model and len(line) > TWO_ROWS:
        return line.replace(
            model, model[: max(len(model) + TWO_ROWS - len(line) - 4, 5)] + "...)", 1
        )
    for detail in details:
        if len(line + detail) <= TWO_ROWS:
            line += detail
    return line


# The start


def starting(workers: Sequence[tuple[str, int, str]], how: str) -> list[str]:
    """Return one or two lines with the workers, and `how` they connect.

    Args:
        workers: each host, with the number of its workers and their devices.
    """
    start = f"starting {quantity(sum(count for _, count, _ in workers), 'worker')}: "
    line = start + ", ".join(f"{count} on {host} ({device})" for host, count, device in workers)
    if len(line) > TWO_ROWS:
        alike: dict[tuple[int, str], list[str]] = {}
        for host, count, device in workers:
            alike.setdefault((count, device), []).append(host)
        line = start + "; ".join(
            f"{count}{' each' * (len(hosts) > 1)} on {shorten(hosts)} ({device})"
            for (count, device), hosts in alike.items()
        )
    if not how:
        return [line]
    whole = f"{line}; they connect {how}"
    return [whole] if len(whole) <= TWO_ROWS else [line, f"they connect {how}"]


def open_to_all(port: int) -> str:
    """Return the alarm for a master port at which no relay refuses strangers."""
    return f"port {port} lets anyone run code as you unless ARIGNOTE_CONNECT=tunnel"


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
    model: str, bits: int, sent_bytes: float, obstacle: str | None, *, is_fixed: bool
) -> str:
    """Return the line with the bits, which is also that of auto unless `obstacle` is None."""
    how, why = f"in {bits} bits", ", because the link would hold up the steps"
    if bits == 32:
        how, why = "unchanged", ", because the link is fast enough"
    amount = f"{sent_bytes / 1e6:,.1f} MB" if sent_bytes >= 999e3 else f"{sent_bytes / 1e3:.3g} kB"
    size = f": {amount} in a step" if math.isfinite(sent_bytes) else ""
    rule = f"qsgd:bits={bits}"
    if obstacle:
        kept = _kept(model, rule, obstacle)
        return f"the gradients travel {how}, and each step waits for them; {kept}"
    if obstacle is not None:
        line = f"the gradients travel {how}{'' if is_fixed else why}{size} ({_kept(model, rule)})"
        return _fit(line, model=model)
    line = f"the gradients of {model} travel {how}{size}{'' if is_fixed else why} ({rule})"
    return _fit(line, model=model)


def ended_before_choice(model: str, obstacle: str | None) -> str:
    """Return the line for a training that has ended while qsgd still tried the bits."""
    meaning = "the run was too short to choose the bits: its steps have used 4 or more"
    line = f"{meaning}, and all hosts got the same gradients ({_kept(model, 'qsgd', obstacle)})"
    return line if obstacle else _fit(line, model=model)


def _kept(model: str, rule: str, obstacle: str | None = None) -> str:
    return f"auto keeps {model} with {rule}" + (f", because {obstacle}" if obstacle else "")


def auto_hands_over(model: str, rule: str, steps: int, share: float | None) -> str:
    """Return the line of a hand-over; `share` of a step has waited, if that is the reason."""
    reason = "an earlier model goes on under it"
    if share is not None:
        reason = f"the link took {share:.0%} of a step"
    line = f"auto hands {model} over to {rule} after {steps} steps, because {reason}"
    return _fit(f"{line}; the workers' weights will differ", model=model)


def takes_over(effects: Sequence[str], rule: str, what: str) -> str:
    """Return the first line of a rule with a session, which has these `effects` for the user."""
    return f"{'; '.join(effects or ['all workers train one model'])}; {rule} takes over {what}"


_TOO_LITTLE = (
    " · that is so little that the loss may end far above that of bsp: accumulate gradients, "
    "because a longer step can send more"
)


class AmountLine(str):
    """The line with the amount that trickle sends. After a hand-over, it is mostly a detail."""

    warns = False
    """Whether it says that the amount is too little."""


def trickle_sends(
    sender: str, size: str, reason: str, remark: str, spec: str, *, warns: bool
) -> AmountLine:
    """Return the line with the amount that trickle sends."""
    warning = _TOO_LITTLE if warns else ""
    line = AmountLine(f"{sender} sends {size} in a step ({reason}){warning}{remark} · {spec}")
    line.warns = warns
    return line


# What the run gains


def gain(hosts: int, factor: float, batch: str, cause: Sequence[str]) -> list[str]:
    """Return the line with the estimated gain, and another with its cause if it is poor.

    Args:
        batch: the result of `global_batch`; empty if that is unknown, or has a line of its own.
        cause: what costs most with its remedy, and then details; empty if the gain is good.
    """
    rate = f"{_times(factor)} as many samples per second"
    line = f"{hosts} hosts train on {rate} as this one alone (estimated)"
    return [_fit(line, batch and f"; {batch}"), *([_fit(*cause)] if cause else [])]


def global_batch(samples: int, *factors: str) -> str:
    """Return the samples of a step with their factors; 0 stands for an unknown number."""
    product = " x ".join(factors)
    if not samples:
        return f"the global batch is {product}"
    return f"the global batch is {samples:,}" + (product and f" ({product})")


def beside_one_machine(batch: str, settings: str, accumulation: str, part: Fraction) -> list[str]:
    """Return the lines that compare the global batch with that of one machine.

    We cannot see whether the user has divided the batch already. So they only state what is true
    either way, and name no value to set.

    Args:
        batch: the result of `global_batch`.
        settings: those with which one machine has this global batch; empty if there are none.
        accumulation: the name of that setting.
        part: the first host's part of all workers.
    """
    share = "half" if part == Fraction(1, 2) else str(part)
    return [
        _fit(batch, settings and f", as on one machine with {settings}"),
        f"{share} of one machine's {accumulation}, or else {share} of its batch size, gives that "
        "machine's global batch",
    ]


def scheduler_repeats(workers: int) -> str:
    """Return the line for a scheduler that a script has passed to Accelerate's `prepare`."""
    return (
        "Accelerate advances the scheduler once for each worker, so a schedule or a warmup that "
        f"lasts N steps has the length {workers} x N"
    )


def _times(factor: float) -> str:
    return f"{factor:.2f} times" if factor < 0.95 else f"{factor:.1f} times"


def is_slower(slow: str, fast: str, share: float, advice: str) -> str:
    """Return the cause for a slow host or worker."""
    return f"{slow} has {share:.0%} of {fast}'s speed: {advice}"


def about_shares(factor: float, *, knows_loader: bool) -> list[str]:
    """Return the details of the advice to use shares, with which the gain would be `factor`."""
    needs = "" if knows_loader else " and a DistributedSampler"
    return [needs, f" for up to {_times(factor)}", ", if memory allows"]


TOO_FEW_FOR_SHARES = "no shares divide this batch better, so that needs a larger one"
NO_SHARES = "FSDP and DeepSpeed need hosts of the same speed"
_LONGER_STEPS = {
    "transformers.trainer": "raise gradient_accumulation_steps",
    "lightning.pytorch.": "raise accumulate_grad_batches",
    "pytorch_lightning.": "raise accumulate_grad_batches",
    "lightning.fabric.": "accumulate with fabric.no_backward_sync",
    "lightning_fabric.": "accumulate with fabric.no_backward_sync",
    "accelerate.": "raise gradient_accumulation_steps, with accumulate()",
    "deepspeed.": "raise gradient_accumulation_steps, and train_batch_size if you set it",
}
"""The advice for each framework. One that builds on another comes before it."""


def longer_steps(callers: Sequence[str], *, is_sharded: bool) -> str:
    """Return how to exchange less often, if these modules call the optimizer's step."""
    for framework, advice in _LONGER_STEPS.items():
        if any(module.startswith(framework) for module in callers):
            return f"if the global batch may grow, {advice}"
    if is_sharded:
        return "accumulate with set_requires_gradient_sync"
    return "use larger batches, or accumulate with no_sync"


def exchange_costs(share: float, advice: str, *, is_link: bool) -> str:
    """Return the cause for a slow link, or for an exchange that is slow for other reasons."""
    if is_link:
        return f"{share:.0%} of a step waits for the link: {advice}"
    return f"the exchange takes {share:.0%} of a step: {advice}"


def script_waits(share: float) -> str:
    """Return the cause for a script that communicates itself, or whose framework does."""
    return f"the program's own collectives take {share:.0%} of a step: log or gather less often"


def same_batches(first: str, second: str, passes: int) -> str:
    """Return the warning for two workers whose first inputs were equal."""
    return (
        f"{first} and {second} seem to train on the same batches, since their first {passes} "
        "inputs were equal: give each its own data, as with a DistributedSampler; a sampler or a "
        "seed needs the global rank, because LOCAL_RANK begins at 0 on each host"
    )


# Waits

SAME_NUMBER_OF_BATCHES = (
    "give every worker the same number of batches, and decide an early stop by a value that all "
    "workers share, such as an all_reduce of the loss"
)
SAME_COLLECTIVES = "all workers must call the same collectives"


def call_too_many(rank: int) -> str:
    """Return why a worker has failed that has waited for one which had ended well."""
    return (
        f"it has called a collective after worker {rank} had ended; {SAME_COLLECTIVES}, and one "
        "that evaluates alone must call the module within DDP's wrapper"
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


def lightning_trains_alone(name: str, shape: tuple[int, int] | None) -> str:
    """Return the line for a later Trainer or Fabric that trains on one device.

    Args:
        shape: the hosts and the workers of each; None if their numbers of workers differ.
    """
    advice = "create this one on the same line, with the same devices"
    if shape is not None:
        advice = f"give this one num_nodes={shape[0]} and devices={shape[1]}"
    return alone(f"only the script's first {name} gets all workers from us: {advice}")


def exchanges_itself(option: str) -> str:
    """Return the line for a script that has its own exchange; `option` names the rule."""
    return (
        f"{option} changes nothing so far, because the script exchanges its tensors itself, "
        "without DistributedDataParallel"
    )


def own_exchange_has_failed(rule: str) -> str:
    """Return the error at the end of such a script."""
    return (
        "the workers have not trained together, because their weights differ at the end: the "
        "script must start them alike and average all gradients, or use DistributedDataParallel as "
        f"in {_GUIDE}; --rule {rule} had no effect"
    )


def rule_had_no_effect(rule: str) -> str:
    """Return the error at the end of a run in which the rule has trained nothing."""
    return (
        "the workers have not trained together, because no DistributedDataParallel module has "
        f"trained: see {_GUIDE}, or leave out the rule; --rule {rule} had no effect"
    )


# Failures and restarts


def restarting(
    cause: str, number: int, most: int, *, has_trainer: bool, lost: Sequence[str] = ()
) -> str:
    """Return the line before a restart.

    Args:
        has_trainer: whether a Hugging Face Trainer was training.
        lost: the hosts that must come back first.
    """
    duty = "" if has_trainer else ", and must load its own checkpoint"
    condition = f"if {shorten(lost)} {'come' if lost[1:] else 'comes'} back, " if lost else ""
    return (
        f"{cause}; {condition}the script starts again from its first line{duty} "
        f"(restart {number} of {most})"
    )


def trainer_takes_folder(folder: str) -> str:
    """Return the line for workers whose `output_dir` differs only in a date or a time."""
    return (
        f"output_dir differs in its time, so all take worker 0's: {folder}; read it from "
        "trainer.args.output_dir"
    )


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


def resumes_with_other_batch(checkpoint: str, saved: int, now: int, settings: str) -> str:
    """Return the warning for a Trainer; `settings` give it the `saved` global batch, if any do."""
    advice = f"set {settings}" if settings else "use the earlier workers and settings"
    return (
        f"the Trainer may skip or repeat samples, because {checkpoint} had a global batch of "
        f"{saved:,}, and this run has {now:,}: to continue the same training, {advice}"
    )


def trainer_begins_again(folder: str) -> str:
    """Return the line for a call of `train` that finds none."""
    return (
        f"the training begins again at step 0, because it has left no checkpoint in {folder} that "
        "is complete on all hosts, and has the optimizer's state"
    )


def failed_everywhere(traceback: str) -> str:
    """Return the text for an exception that the workers of all hosts have raised."""
    return f"the workers have failed with the same error on every host:\n{traceback}"
