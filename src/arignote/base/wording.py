"""The messages about training that `arignote run` prints for an unmodified script.

They are kept together, in the order of a run, so that they can be read as one text. Each message
says what happened, why it matters and what to do. The options that a rule chose are in brackets.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from arignote.base.errors import quantity, sentences, shorten

# The start

WORKERS_CONNECT = "The workers connect"
"""`arignote doctor` reports the text that follows these words in the start message."""


def starting(workers: Sequence[tuple[str, int, str]], how: str) -> list[str]:
    """Return the startup message, which lists the workers and how they connect.

    Args:
        workers: each host, with the number of its workers and their devices.
    """
    total = quantity(sum(count for _, count, _ in workers), "worker")
    alike: dict[tuple[int, str], list[str]] = {}
    for host, count, device in workers:
        alike.setdefault((count, device), []).append(host)
    places = ", ".join(f"{count} on {host} ({device})" for host, count, device in workers)
    if len(workers) > 2 and len(alike) < len(workers):
        places = "; ".join(
            f"{count}{' each' if len(hosts) > 1 else ''} on {', '.join(hosts)} ({device})"
            for (count, device), hosts in alike.items()
        )
    return [sentences(f"starting {total}: {places}", how and f"{WORKERS_CONNECT} {how}.")]


def open_to_all(port: int) -> str:
    """Return the security warning for a run that has opted out of the gate."""
    return (
        f"their traffic is not encrypted, and anyone who can reach port {port} can run code as you "
        "(unset ARIGNOTE_CONNECT to prevent this)"
    )


DIRECT_INSTEAD = (
    "On a network that you trust, run `ARIGNOTE_CONNECT=direct arignote run ...` to connect the "
    "hosts without encryption or authentication."
)


# The rule


def rule_may_help(megabytes: float) -> str:
    """Return the hint to try `--rule auto`, given the size of plain DDP's gradients."""
    return (
        f"DDP averages {megabytes:,.0f} MB of gradients between the hosts in every step, which "
        f"takes at least {megabytes * 8:,.0f} ms on a 1 Gbit/s network. If that is too slow, add "
        "--rule auto to compress them."
    )


def stays_plain(model: str, reason: str, rule: str) -> str:
    """Return the message that a model trains with plain DDP because the rule does not apply."""
    return f"{rule} has no effect on {model} because {reason}. The model trains with plain DDP."


def buffers_are_slow(model: str, names: Sequence[str], size_bytes: int, seconds: float) -> str:
    """Return the warning about DDP's broadcast of the buffers `names`, given largest first."""
    more = f" and {len(names) - 3:,} more" if names[3:] else ""
    return (
        f"{model} broadcasts {size_bytes / 1e6:,.2f} MB of buffers in each step, which takes about "
        f"{seconds:,.2f} s on this network: {', '.join(names[:3])}{more}. Buffers are sent "
        "uncompressed. If the other workers do not need rank 0's values, pass "
        "broadcast_buffers=False to DistributedDataParallel."
    )


def gradients_travel(
    model: str,
    bits: float,
    sent_bytes: float,
    obstacle: str | None,
    *,
    is_fixed: bool,
    is_step: bool = True,
    script_bytes: float = 0.0,
) -> str:
    """Return the message with the bit width that qsgd uses.

    Args:
        model: empty if the script has only one model.
        obstacle: why auto cannot switch to trickle, if there is such a reason.
        is_step: whether the backward pass that sends `sent_bytes` is the only one of its step.
        script_bytes: the bytes of the script's own collectives in the same time.
    """
    gradients = f"the gradients of {model}" if model else "gradients"
    action, reason = f"quantizing {gradients} to {bits:g} bits", "the network is the bottleneck"
    if bits == 32:
        action, reason = f"sending {gradients} uncompressed", "the network is fast enough"
    elif bits < 4:
        action = f"sending low-rank approximations of {gradients}"
    if math.isfinite(sent_bytes):
        size = f"{_size(sent_bytes)} per {'step' if is_step else 'backward pass'}"
        if script_bytes > sent_bytes:
            size += f", plus {_size(script_bytes)} in the script's own collectives"
        action += f" ({size})"
    if not (is_fixed or obstacle):
        action += f" because {reason}"
    return sentences(f"{action} [qsgd:bits={bits:g}]", _stays_synchronous(obstacle))


def same_bits(model: str, bits: float, obstacle: str) -> str:
    """Return the message for an obstacle that matters only after the bit width was printed."""
    kept = f"keeping the current bit width{model and ' for '}{model} [qsgd:bits={bits:g}]"
    return sentences(kept, _stays_synchronous(obstacle))


def no_low_rank(obstacle: str) -> str:
    """Explain why the gradients are not compressed below 4 bits, if there is a reason."""
    return obstacle and f"Arignote cannot send smaller, low-rank gradients because {obstacle}."


def masked_matrices(count: int) -> str:
    """Explain that some gradient matrices are not sent as low-rank factors, if there are any."""
    if not count:
        return ""
    return (
        f"{count:,} {'matrices are' if count > 1 else 'matrix is'} sent in 4 bits instead, because "
        "of masked elements or extreme values, or because no optimizer holds the weights."
    )


def observes_again(model: str) -> str:
    """Return the message that low-rank gradients pause, because a matrix looks masked."""
    return (
        f"a gradient matrix{model and ' of '}{model} has new zeros, which may come from a mask, or "
        "has extreme values. That matrix may have missed a few updates. Arignote now sends 4-bit "
        "gradients for a few steps, while it checks which matrices can still be approximated."
    )


def _stays_synchronous(obstacle: str | None) -> str:
    if not obstacle:
        return ""
    return (
        f"Every step waits for the gradients, and auto cannot switch to trickle because {obstacle}."
    )


KEEPS_QSGD = r"\[qsgd:bits=[\d.]+\]"
"""A pattern for the messages of `gradients_travel` and `same_bits`."""


def auto_hands_over(
    model: str,
    rule: str,
    steps: int,
    shares: tuple[float, float] | None,
    *,
    uses_host_memory: bool = False,
) -> str:
    """Return the message that `auto` is switching to another rule.

    `shares` has the fractions of a step spent on waiting for the network and on compression, or is
    None if an earlier model caused the switch.
    """
    reason = f"an earlier model already uses {rule}"
    if shares is not None and shares[0] >= shares[1]:
        reason = f"{shares[0]:.0%} of each step was spent waiting for the network"
    elif shares is not None:
        reason = f"{sum(shares):.0%} of each step was spent compressing and sending gradients"
    memory = (
        " The rule's state does not fit on the GPU, so it is kept in host memory."
        * uses_host_memory
    )
    return (
        f"switching {model} to {rule} (local steps with sparse, asynchronous updates) after "
        f"{steps} steps because {reason}.{memory} From now on, the workers' weights will differ."
    )


def update_is_too_slow(update_seconds: float, wait_seconds: float) -> str:
    """Explain that `trickle`'s update pass is too expensive, although `auto` may switch later."""
    start = "For now, auto does not switch to trickle because"
    if math.isinf(update_seconds):
        return f"{start} a test of its update pass ran out of memory."
    return (
        f"{start} its update pass would take about {1e3 * update_seconds:,.0f} ms per step, which "
        f"leaves too little gain from saving the {1e3 * wait_seconds:,.0f} ms spent waiting for "
        "the network."
    )


def reads_local_gradients(option: str) -> str:
    """Return the warning for a DeepSpeed script that reads gradients under trickle."""
    return (
        "the script reads gradients from DeepSpeed, but with trickle they are averaged only "
        f"within each host. If it needs the average over all workers, use {option} instead."
    )


def trains_second_engine(option: str) -> str:
    """Return the warning for a second DeepSpeed engine that trains while trickle is running."""
    return (
        "the script trains a second DeepSpeed engine, but with trickle the hosts have different "
        f"weights. If the engines need the same weights on all workers, use {option} instead."
    )


def takes_over(effects: Sequence[str], rule: str, what: str) -> str:
    """Return the message that announces which rule synchronizes a model, and its `effects`."""
    effects = effects or ["All workers train the same model."]
    return sentences(f"using {rule} to synchronize {what}", *effects)


TOO_LITTLE = (
    "With so little data per step, the final loss may be much higher than with bsp. Use gradient "
    "accumulation, because a longer step leaves time to send more data."
)


class AmountLine(str):
    """A status message that reports how much data `trickle` sends per step."""

    warns = False
    """Whether the message warns that the compression is too high."""


def trickle_sends(
    sender: str, size: str, reason: str, remark: str, spec: str, *, warns: bool
) -> AmountLine:
    """Return the message that reports how much data `trickle` sends per step, and why."""
    amount = f"{sender} sends {size} per step ({reason}) [{spec}]"
    line = AmountLine(sentences(amount, TOO_LITTLE if warns else "", remark))
    line.warns = warns
    return line


# The speedup


WORTHWHILE = 1.1
"""The estimate is an upper bound, so a lower speedup is probably no speedup at all."""


def summary(
    rule: str, sent_bytes: float, sender: str, waiting: float | None, *, is_subgroup: bool = False
) -> str:
    """Return the first message of the summary at the end of a run.

    Args:
        sender: the script's collective that sends more than the rule, if there is one.
        waiting: the fraction of a step that the workers spend waiting, if a step was timed.
        is_subgroup: whether only some workers train the model, so other groups are not counted.
    """
    host = ("In the process group of worker 0, the" if is_subgroup else "The") + " average host"
    sent = f"{host} sent {_size(sent_bytes)} per step{sender and ', chiefly in '}{sender}"
    if waiting is not None:
        sent += f", and the workers spent {waiting:.0%} of each step on communication and waiting"
    return f"training ended with {rule}. {sent}."


def simple_summary(rule: str, seconds: float, sent_bytes: float, waiting: float | None) -> str:
    """Return the summary of a run in which only worker 0 was timed.

    Args:
        rule: empty if the run had no rule.
        sent_bytes: NaN if they are unknown.
        waiting: the fraction of the time that worker 0 waited, if it is known.
    """
    step = f"A step took {seconds * 1e3:,.0f} ms on average"
    if waiting is not None:
        step += f", of which worker 0 spent {waiting:.0%} on communication and waiting"
    sent = "" if math.isnan(sent_bytes) else f"The first host sent {_size(sent_bytes)} per step"
    if sent and not rule:
        sent += (
            f", or {8e-6 * sent_bytes / seconds:,.1f} Mbit/s. If that is close to the bandwidth of "
            "your network, one machine may be faster"
        )
    text = sentences(
        f"training ended with {rule or 'no rule'}",
        step,
        sent,
        "" if rule else "Arignote can estimate the speedup only with a rule, such as --rule auto",
    )
    return f"{text}."


def waits_for_others(option: str) -> str:
    """Explain a poor speedup if only the waiting time of worker 0 is known."""
    return f"Worker 0 waited for the network or for a slower host. On a slow network, use {option}."


def gain(hosts: int, factor: float, cause: str) -> str:
    """Return the message with the estimated speedup.

    Args:
        cause: the largest overhead and how to reduce it; empty if no overhead is large.
    """
    estimate = f"the estimated speedup on {hosts} hosts is at most {_times(factor)}"
    if factor >= WORTHWHILE:
        return sentences(f"{estimate} compared with this host alone", cause)
    return sentences(
        f"{estimate}, so training on this machine alone is probably as fast or faster",
        cause or "To get a speedup, add more or faster workers on the other hosts.",
    )


def final_steps_gain(factor: float, *, is_tuning: bool) -> str:
    """Explain a poor speedup of a loop whose final steps have the good speedup `factor`.

    Args:
        is_tuning: whether the cause is the rule's tuning, and not the script's other work.
    """
    final = f"The final steps had a speedup of up to {_times(factor)}"
    if is_tuning:
        return f"{final}, but tuning took much of this run. A longer run would gain more."
    return f"{final}, but other work, such as evaluations or checkpoints, took most of this run."


def _times(factor: float) -> str:
    return f"{factor:.2f}x" if factor < WORTHWHILE else f"{factor:.1f}x"


def global_batch(samples: int, *factors: str, settings: str = "") -> str:
    """Return the message with the global batch size and its factors.

    Args:
        samples: 0 if the number is unknown.
        settings: the settings that give one machine the same global batch size, if any do.
    """
    size = " x ".join(factors)
    if samples:
        size = f"{samples:,} ({size})" if size else f"{samples:,}"
    if settings:
        return f"the global batch size is {size}, the same as on one machine with {settings}"
    return f"the global batch size is {size}"


def scheduler_repeats(workers: int) -> str:
    """Return the message that Accelerate steps the learning rate scheduler once per worker."""
    return (
        "Accelerate advances the learning rate scheduler once per worker in every step. Many "
        "scripts already compensate for this. If your script does not, and a schedule or warmup "
        f"should last N steps, set its length to {workers} x N."
    )


def is_slower(slow: str, fast: str, share: float, advice: str) -> str:
    """Explain that a slow host or worker limits the speedup."""
    return f"The speed of {slow} is only {share:.0%} of the speed of {fast}. {advice}"


def use_shares(option: str, factor: float, *, knows_loader: bool) -> str:
    """Return the advice to split batches by worker speed, for a speedup of up to `factor`."""
    option += "" if knows_loader else " with a DistributedSampler"
    return (
        f"If memory allows, use {option} to give faster workers more of each batch, for a speedup "
        f"of up to {_times(factor)}."
    )


TOO_FEW_FOR_SHARES = (
    "Increase the batch size so that it can be split according to the workers' speeds."
)
NO_SHARES = "FSDP and DeepSpeed wait for the slowest worker, so use hosts of the same speed."
_LONGER_STEPS = {
    "transformers.trainer": "increase gradient_accumulation_steps",
    "lightning.pytorch.": "increase accumulate_grad_batches",
    "pytorch_lightning.": "increase accumulate_grad_batches",
    "lightning.fabric.": "accumulate gradients with fabric.no_backward_sync()",
    "lightning_fabric.": "accumulate gradients with fabric.no_backward_sync()",
    "accelerate.": "increase gradient_accumulation_steps and use accelerator.accumulate()",
    "deepspeed.": "increase gradient_accumulation_steps (and train_batch_size, if you set it)",
}
"""The advice for each framework. A framework is listed before any framework that it builds on."""


def longer_steps(callers: Sequence[str], *, is_sharded: bool) -> str:
    """Return advice on synchronizing less often, tailored to the framework found in `callers`."""
    for framework, advice in _LONGER_STEPS.items():
        if any(module.startswith(framework) for module in callers):
            return f"If a larger global batch size is acceptable, {advice} to sync less often."
    if is_sharded:
        return "To sync less often, accumulate gradients with set_requires_gradient_sync(False)."
    return "To sync less often, use larger batches or accumulate gradients with no_sync()."


def syncs_several_passes(model: str, passes: int, sent_bytes: float, *, is_sharded: bool) -> str:
    """Return the message that each optimizer step synchronizes the gradients several times.

    Args:
        model: empty if the script has only one model.
        sent_bytes: the bytes of one backward pass.
    """
    gradients = f"the gradients of {model}" if model else "gradients"
    total = f" ({_size(passes * sent_bytes)} per step)" if math.isfinite(sent_bytes) else ""
    return sentences(
        f"each optimizer step synchronizes {gradients} in {passes:,} backward passes{total}",
        sync_last_pass(is_sharded=is_sharded),
    )


def sync_last_pass(*, is_sharded: bool) -> str:
    """Return advice for steps with several synchronizing passes, which a GAN or SAM also has."""
    how = "with set_requires_gradient_sync(False)" if is_sharded else "under no_sync()"
    return (
        "If a step's backward passes only accumulate gradients, then every micro-batch is "
        f"synchronized needlessly. In that case, run all but the last micro-batch {how}."
    )


def _size(size_bytes: float) -> str:
    return f"{size_bytes / 1e6:,.1f} MB" if size_bytes >= 999e3 else f"{size_bytes / 1e3:.3g} kB"


def exchange_costs(share: float, advice: str, *, is_link: bool) -> str:
    """Explain what fraction of each step is spent on the network or on synchronization."""
    if is_link:
        return f"Waiting for the network takes {share:.0%} of each step. {advice}"
    return f"Synchronizing the workers takes {share:.0%} of each step. {advice}"


def script_waits(share: float) -> str:
    """Explain what fraction of each step the script's own collectives take."""
    return (
        f"Collective calls made by the script or its framework take {share:.0%} of each step. Try "
        "logging or gathering metrics less often, or turning off SyncBatchNorm if you use it."
    )


def script_sends(share: float, sender: str) -> str:
    """Explain that one of the script's collectives, `sender`, sends more than the rule does."""
    return (
        f"Communication takes {share:.0%} of each step, and {sender} sends more data than the "
        "rule. Arignote cannot compress that data."
    )


def same_batches(first: str, second: str, passes: int) -> str:
    """Return the warning that two workers appear to be training on the same data."""
    return (
        f"{first} and {second} appear to be training on the same data, because their first "
        f"{passes} inputs were identical. Give each worker different data, for example with a "
        "DistributedSampler. Base samplers and seeds on the global rank, since LOCAL_RANK starts "
        "at 0 on every host."
    )


# Waits

SAME_NUMBER_OF_BATCHES = (
    "Give every worker the same number of batches, and base early stopping on a value that is the "
    "same on all workers, such as the all-reduced loss."
)
LOST_WORKER = "exited or lost its connection"
SAME_COLLECTIVES = "All workers must call the same collectives in the same order."


def call_too_many(rank: int) -> str:
    """Explain that a worker failed because it called a collective after worker `rank` exited."""
    return (
        f"it called a collective after worker {rank} had exited. {SAME_COLLECTIVES} Worker {rank} "
        "may have left its training loop early. If only one worker evaluates, it must call the "
        "underlying module instead of the DDP wrapper."
    )


# Weights that should be equal


def weights_diverged(model: str, names: Sequence[str]) -> str:
    """Return the message that Arignote resynchronizes weights that have diverged under `qsgd`.

    The message does not name `qsgd`, because the user may have chosen `auto`.
    """
    return (
        f"the weights of {model} have diverged between the workers (in {some_of(names)}). This "
        "happens if the script modifies weights or gradients differently on each worker, as in "
        "stochastic rounding with different seeds. Whenever Arignote finds such a difference, it "
        "copies the first worker's weights to the other workers."
    )


def local_steps_diverge(model: str, names: Sequence[str]) -> str:
    """Return the warning that a script's unsynchronized steps have made the weights differ."""
    return (
        f"the weights of {model} differ between the workers (in {some_of(names)}), because the "
        "script takes optimizer steps without synchronizing the gradients, for example under "
        "no_sync(). As with plain DDP, the script must average the weights itself."
    )


def some_of(names: Sequence[str]) -> str:
    """Return the first of the names, and the number of other names."""
    return f"{names[0]} and {len(names) - 1:,} more" if len(names) > 1 else names[0]


def frozen_weights_differ(
    model: str,
    names: Sequence[str],
    workers: tuple[str, str],
    steps: tuple[int, int],
    option: str,
    *,
    is_error: bool,
) -> str:
    """Return the message that the workers' frozen weights have diverged under `trickle`."""
    effect = (
        "Each worker is therefore training a different model"
        if is_error
        else "This is harmless if they hold a moving average of the model. But if the script "
        "merges adapters into the frozen weights, each worker trains a different model"
    )
    return (
        f"the frozen weights of {model} differ {_where(names, workers, steps)}, and trickle never "
        f"synchronizes frozen weights. {effect}, so use {option} instead."
    )


def _where(names: Sequence[str], workers: tuple[str, str], steps: tuple[int, int]) -> str:
    first, last = steps
    since = f"step {last}" if first >= last else f"some point between steps {first} and {last}"
    return (
        f"between {workers[0]} and {workers[1]} (in {some_of(names)}, since "
        f"{since if first else 'the start'})"
    )


# Workers that train alone

ALONE = "the workers are not training together"
"""The start of each of these warnings, which concern the whole run whichever worker prints them."""
_GUIDE = "docs/ddp-scripts.md#from-one-gpu-to-ddp"
NO_DDP = (
    "the script did not create a process group. Call init_process_group, select a device for each "
    f"worker, and use DistributedDataParallel and a DistributedSampler (see {_GUIDE})."
)
NO_WRAPPER = (
    "the script did not wrap a model in DistributedDataParallel. Wrap the model, select a device "
    f"for each worker, and use a DistributedSampler (see {_GUIDE})."
)
WRAPPER_NOT_CALLED = (
    "no backward pass has synchronized gradients through the DistributedDataParallel wrapper. In "
    "the forward pass, call the wrapper instead of the module inside it."
)
DDP_IS_OFF = (
    "the script supports DDP but did not create a process group, possibly because it only counts "
    "the GPUs on this host. Enable its distributed training option, or make it read the number of "
    "workers from WORLD_SIZE."
)
ACCELERATE_NEEDS_RULE = (
    "Accelerate and the Hugging Face Trainer do not use DDP on CPUs by default. Add --rule auto to "
    "enable it."
)
NOT_ATTACHED = (
    "they have not exchanged any gradients or weights. Pass the model and its optimizer to "
    "arignote.attach(), or wrap the model in DistributedDataParallel."
)
SPAWNS = (
    "the script spawns its own processes (for example with mp.spawn), whose ranks start at 0 on "
    "every host. Arignote has already started the workers, so call the training function directly, "
    "use LOCAL_RANK as the device index, and pass only the backend to init_process_group."
)
COUNTS_OWN_GPUS = (
    "each host created a separate process group with its own rank 0, as if the script only counted "
    "the local GPUs. Pass only the backend to init_process_group, so that it reads RANK and "
    "WORLD_SIZE from the environment."
)
HAVE_TRAINED_ALONE = (
    "the workers did not train together, so each one trained a separate model. See the warning "
    "above for how to fix this."
)


def alone(cause: str, option: str = "") -> str:
    """Return the warning that the workers are not training together because of `cause`."""
    return sentences(f"{ALONE} because {cause}", option and f"So far, {option} has had no effect.")


def lightning_trains_alone(name: str, shape: tuple[int, int] | None) -> str:
    """Return the warning that an additional Lightning Trainer or Fabric is not using all workers.

    Args:
        shape: the number of hosts and of workers per host, or None if the hosts differ.
    """
    advice = (
        f"Create this {name} on the same line of code as the first {name}, and pass it the same "
        "devices."
    )
    if shape is not None:
        advice = f"Pass num_nodes={shape[0]} and devices={shape[1]} to this {name}."
    return alone(f"Arignote only configures the script's first {name} to use all workers. {advice}")


def exchanges_itself(option: str) -> str:
    """Return the warning that the rule has no effect because the script bypasses DDP."""
    return (
        f"{option} has had no effect so far, because the script exchanges tensors itself instead "
        "of using DistributedDataParallel. If the script averages its own gradients, they are sent "
        "uncompressed."
    )


def own_exchange_has_failed(rule: str) -> str:
    """Return the error for a script that communicates without DDP and whose weights diverged."""
    return (
        f"--rule {rule} had no effect, and the workers' final weights differ. If the script splits "
        "its model across the workers, as in pipeline parallelism, this is expected, and the "
        "script can run without --rule. Otherwise, the workers did not train together. They must "
        "start from the same weights and average all gradients, or use DistributedDataParallel "
        f"(see {_GUIDE})."
    )


def rule_had_no_effect(rule: str) -> str:
    """Return the error for a run that had a `--rule` but never trained a DDP model."""
    return (
        f"the workers did not train together, and --rule {rule} had no effect, because the script "
        f"never trained a DistributedDataParallel model. See {_GUIDE} for how to add DDP. If "
        "the script uses another kind of parallelism, it can run without --rule."
    )


# Failures and restarts


def restarting(
    cause: str, number: int, most: int, *, has_trainer: bool, lost: Sequence[str] = ()
) -> str:
    """Return the message that announces a restart after a failure.

    Args:
        has_trainer: whether a Hugging Face Trainer was training.
        lost: the hosts that must come back first.
    """
    action = "Restarting the script from the beginning"
    if lost:
        action = (
            f"If {shorten(lost)} {'come' if lost[1:] else 'comes'} back, the script will restart"
        )
    duty = "" if has_trainer else "To resume training, the script must load its own checkpoint."
    return sentences(cause, f"{action} (restart {number} of {most}).", duty)


def trainer_takes_folder(folder: str) -> str:
    """Return the message that all workers will use worker 0's timestamped `output_dir`."""
    return (
        "output_dir contains a timestamp that differs between workers, so all workers will use the "
        f"directory of worker 0 ({folder}). If your script needs this path, read it from "
        "trainer.args.output_dir instead of computing it."
    )


def trainer_has_two_folders(first: str, rank: int, other: str) -> str:
    """Return the warning that a worker's `output_dir` differs, so it will not find checkpoints."""
    return (
        f"worker {rank} will not find the checkpoints in {first} because its output_dir is {other} "
        "instead. Use the same output_dir on all workers."
    )


def trainer_goes_on(checkpoint: str, *, has_finished: bool) -> str:
    """Return the message that the Hugging Face Trainer is loading a checkpoint after a restart."""
    if has_finished:
        return (
            "this training run had already finished before the restart, so the Trainer is loading "
            f"{checkpoint}"
        )
    return f"the Trainer is resuming from {checkpoint}, which it saved before the restart"


def resumes_with_other_batch(checkpoint: str, saved: int, now: int, settings: str) -> str:
    """Return the warning that the Trainer is resuming with a different global batch size."""
    advice = (
        f"set {settings}" if settings else "use the original number of workers and batch settings"
    )
    return (
        f"the Trainer may skip or repeat samples because {checkpoint} was saved with a global "
        f"batch size of {saved:,}, but this run uses {now:,}. To resume with the same global batch "
        f"size, {advice}"
    )


def trainer_begins_again(folder: str) -> str:
    """Return the message that training restarts from step 0 because no checkpoint is usable."""
    return (
        f"training is restarting from step 0 because {folder} has no checkpoint that is complete "
        "on all hosts and includes the optimizer state"
    )


def failed_everywhere(traceback: str) -> str:
    """Return the message for an exception that occurred on every host."""
    return f"the workers failed with the same error on every host:\n{traceback}"
