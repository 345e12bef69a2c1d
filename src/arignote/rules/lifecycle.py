"""The lifecycle methods of a synchronization rule: startup, checkpointing and shutdown.

The defaults suit a stateless rule that exchanges weights, so most rule authors only need `base.py`.
Callers outside `rules/` access the private members through `driver.py`.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar

from arignote.base.errors import UserError
from arignote.base.internals import is_wrapper, plain_parts
from arignote.base.step_numbers import step_name
from arignote.comm.process_groups import ProcessGroups
from arignote.config.rule_spec import RuleOptions
from arignote.rules import replaced
from arignote.rules.consensus import Consensus, restored
from arignote.rules.signals import Signals, StepInput, StepResult

if TYPE_CHECKING:
    import torch

    from arignote.comm.base import Communicator
    from arignote.exchange.exchange import Exchange
    from arignote.recorder.phases import Recorder
    from arignote.replica.base import Replica
    from arignote.rules.slots import Slots
    from arignote.rules.trickle.shared_link import SharedLink

_COMPARISON = "the comparison of the models"


def _checksum_of_shapes(shapes: Sequence[object]) -> int:
    return zlib.crc32(repr(shapes).encode())


def _trained_tensors(replica: Replica) -> Sequence[torch.Tensor]:
    """Return each trained tensor of the model, or its view of `replica.parameters`."""
    if replica._is_in_place:
        return replica._tensors()
    vectors = replica.parameters
    flat_shapes = [(sum(shape.numel() for shape in shapes),) for shapes in replica.shapes]
    if [vector.shape for vector in vectors] != flat_shapes:
        # A script's replica has no flat vectors if its rule exchanges only gradients.
        return vectors
    return [part.of(vectors) for part in replaced.parts_of(replica)]


def _untrained_tensors(replica: Replica) -> list[torch.Tensor]:
    """Return the plain tensors behind the buffers and frozen parameters that all workers share."""
    found = []
    for tensor in (*replica.named_buffers().values(), *replica.counters, *replica.constants):
        if id(tensor) in replica._kept_at_start:
            continue
        parts = plain_parts(tensor)
        if not parts and is_wrapper(tensor):
            raise UserError(
                "a buffer or frozen parameter is an instance of the tensor subclass "
                f"{type(tensor).__name__}, so Arignote cannot compare its values across workers. "
                "Implement __tensor_flatten__ on that class, or use a plain tensor."
            )
        found += parts
    return found


class Lifecycle:
    """The base class of `Rule`, with default methods for startup, checkpointing and shutdown.

    Args:
        options: an instance of `options_type`.
        comm: the communicator that connects the workers.
        exchange: the all-reduce algorithm and codec for averaging vectors.
        recorder: records timings and the bytes sent.
        stop_on_nan: raise an error if a loss is NaN or infinite.
        groups: the process groups of workers and parameter servers, or None without servers.
        seed: for random decisions; the same on all workers.
    """

    options_type: ClassVar[type[RuleOptions]] = RuleOptions
    """The rule's options, as a class of pydantic fields."""
    optimizer_is_local: bool = True
    """Whether optimizer states differ between workers, so that each worker's must be saved."""
    weights_are_local: bool = False
    """Whether weights differ between workers, so that each worker's must be saved too."""
    exchanges_gradients: bool = False
    """Whether gradients are averaged after backward."""
    exchanges_weights: bool = True
    """Whether weights are exchanged after the optimizer's step."""
    averages: bool = True
    """Whether the rule all-reduces in its rounds. If not, `--exchange` only chooses how vectors are
    compressed, and only the model that is validated and saved is averaged."""
    _follows_script: bool = True
    """Whether the rule is notified when the script replaces weights (see `replaced.py`)."""
    _restarts_alone: bool = False
    """Whether a worker calls `_restart_from` immediately, without waiting for other workers."""
    _agrees_in_rounds: bool = False
    """Whether the rule calls `_agree_on_replaced` in its rounds. If not, the workers need an
    all-reduce in every step to learn whether one of them has replaced weights."""
    _uses_route: bool = True
    """Whether the rule sends weights or gradients through its exchange."""
    _edits_in_place: bool = False
    """Whether the rule's steps use `replica._tensors` instead of `replica.parameters`."""
    _slots: Slots | None = None

    def __init__(
        self,
        options: RuleOptions,
        comm: Communicator,
        exchange: Exchange,
        recorder: Recorder,
        *,
        stop_on_nan: bool = True,
        groups: ProcessGroups | None = None,
        seed: int = 0,
    ) -> None:
        self.options = options
        self.comm = comm
        self.exchange = exchange
        self.recorder = recorder
        self.stop_on_nan = stop_on_nan
        self.groups = groups or ProcessGroups(comm, comm, 0)
        # A communicator needs the duration of a step to tell whether a wait is unusually long.
        self.groups.whole.step_seconds = recorder.step_seconds
        comm.step_seconds = recorder.step_seconds
        self.seed = seed
        self.warnings: list[str] = []
        """Warnings to show to the user, which `start` may add to."""
        self.steps = 0
        self._replaced_weights = replaced.Replacements()
        self._batch_sizes: list[float] = []
        """Each worker's full batch size under `--shares`. The list is updated in place."""

    @property
    def _own_weight(self) -> float | None:
        """This worker's averaging weight under `--shares`, or None if all weights are equal."""
        sizes = self._batch_sizes
        if len(set(sizes)) <= 1:
            return None
        return sizes[self.comm.rank] * len(sizes) / sum(sizes)

    @cached_property
    def _worker_means(self) -> Consensus:
        """The helper that averages the workers' models for validation and checkpoints."""
        # Created lazily, because a subclass may replace `self.exchange` after `__init__`.
        return Consensus(self.comm, self.exchange, self.recorder)

    def start(self, replica: Replica) -> None:
        """Prepare the exchange and broadcast worker 0's weights. All ranks must call this.

        Raises:
            UserError: the workers' parameters differ in shape or order.
        """
        # This module imports torch, which the launcher must not do when it reads the options.
        from arignote.rules.first_values import broadcast_differing_

        if self.comm.size > 1:
            untrained = _untrained_tensors(replica)
            self._check_same_shapes(replica, untrained)
            tensors = [*_trained_tensors(replica), *untrained]
            broadcast_differing_(tensors, self.comm, "the broadcast of the initial weights")
        replica.publish_parameters()
        self.exchange.prepare(self.exchanged(replica), replica.shapes)

    def _check_same_shapes(self, replica: Replica, untrained: Sequence[torch.Tensor]) -> None:
        """Raise a UserError if tensor shapes differ between workers. All ranks must call this."""
        # Flat vectors of the same length would be averaged without an error, whatever they hold.
        own = {
            "parameters": _checksum_of_shapes(replica.shapes),
            "buffers or frozen parameters": _checksum_of_shapes([t.shape for t in untrained]),
        }
        by_worker = self.comm.allgather_object(own, _COMPARISON)
        for rank, checksums in enumerate(by_worker):
            for kind, checksum in checksums.items():
                if checksum != by_worker[0][kind]:
                    raise UserError(
                        f"worker {rank} and worker 0 have {kind} that differ in shape or order. "
                        "All workers must build the same model."
                    )

    @property
    def description(self) -> str:
        """A description of how this rule sends its data, for the run summary."""
        if self.averages or self.comm.size == 1:
            return self.exchange.name
        return f"messages in {self.exchange.codec}"

    def adopt(self, replica: Replica) -> None:
        """Reinitialize the rule's state from the current weights. All ranks must call this.

        The weights must be equal on all workers. This is called after `start` when resuming from
        another rule or worker count, and whenever the script has loaded other weights.
        """
        return

    @property
    def _distorts_edits(self) -> bool:
        """Whether the rule would repeat or undo a script's weight edit unless notified of it.

        This applies to rules that compare the weights with a saved copy, such as outer optimizers.
        """
        return type(self).adopt is not Lifecycle.adopt and not self.options.asynchronous

    def _use_slots(self) -> Slots | None:
        """Let workers skip optimizer steps if the rule supports it; see `slots.py`."""
        return None

    def _share_link(self, host: Communicator) -> SharedLink | None:
        """Coordinate with the workers on `host` that hold other model shards, if supported."""
        return None

    @property
    def _wants_meeting(self) -> bool:
        """Whether the rule needs `_meet` to run its collectives before the next round."""
        return False

    def _meet(self, replica: Replica) -> bool:
        """Run the collectives for the next round; return whether weights may have changed."""
        return False

    def _before_optimizers(self, replica: Replica) -> None:
        """Prepare for the first optimizer of a training step. This must not run collectives."""
        return

    def _any_has_replaced(self) -> bool:
        """Return whether any worker's script has replaced weights. All ranks must call this."""
        own = StepInput(samples=0, checks=[bool(self._replaced_weights)])
        summed = self._send_signals(own).wait(step_name(self.steps + 1))
        return summed.checks[0] > 0

    def _agree_on_replaced(self, replica: Replica) -> bool:
        """Synchronize the weights that the script replaced. All ranks must call this.

        Returns whether any worker had replaced weights.
        """
        starts = replaced.share(self._replaced_weights, replica, self.comm, self._room_for_starts())
        self._replaced_weights.clear()
        if starts:
            self._restart_from(replica, starts)
            self.comm.synchronize("the restart from replaced weights")
        return bool(starts)

    def _room_for_starts(self) -> Sequence[torch.Tensor]:
        """Return the vectors that `_restart_from` overwrites, for reuse as receive buffers."""
        return ()

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        """Reset the rule's state as if some tensors had started from the values in `starts`.

        All ranks must call this, unless the rule sets `_restarts_alone`.

        The replica keeps its weights, which may have been trained since the replacement. By
        default, this calls `adopt` and then restores `common_state` for the tensors that were not
        replaced.
        """
        if type(self).adopt is Lifecycle.adopt:
            # The rule has no state that depends on the initial weights.
            return
        vectors = replica.parameters
        replaced_elements = sum(len(values) for values in starts.values())
        all_are_replaced = replaced_elements == sum(len(vector) for vector in vectors)
        kept = []
        if not all_are_replaced:
            kept = [vector.clone() for vector in self.common_state()]
        with restored(replica, vectors):
            if not all_are_replaced:
                # `adopt` needs equal weights on all workers, so the other tensors are averaged.
                with self.consensus(replica):
                    means = replaced.read(vectors, replaced.parts_of(replica))
                replaced.write(vectors, means)
            replaced.write(vectors, starts)
            replica.publish_parameters()
            self.adopt(replica)
        # `adopt` has reset the state of all tensors, also of those that were not replaced.
        unchanged = [part for part in replaced.parts_of(replica) if part not in starts]
        for state, before in zip(self.common_state(), kept, strict=False):
            for number, start, stop in unchanged:
                # Only a state that is laid out like this vector has a slice for the tensor.
                vector = vectors[number]
                if state.shape == vector.shape and state.dtype == vector.dtype:
                    state[start:stop] = before[start:stop]

    @property
    def _looks_before_update(self) -> bool:
        """Whether `step` may access the weights before the optimizer updates them."""
        return self.exchanges_weights

    def exchanged(self, replica: Replica) -> tuple[torch.Tensor, ...]:
        """Return the vectors that this rule exchanges, laid out as `replica.shapes`."""
        return replica.gradients or replica.parameters

    def common_state(self) -> Sequence[torch.Tensor]:
        """Return the rule's state vectors that are equal on all workers. Checkpoints save them."""
        return ()

    def sum_on_device(self) -> Callable[[torch.Tensor, str], None] | None:
        """Return an on-device all-reduce function for layers to call, or None if unavailable."""
        if self.exchange.has_thread:
            # That thread's collectives and the layers' would have no common order on the workers.
            return None
        return self.exchange.sum_on_device_

    @property
    def gradient_comm(self) -> Communicator:
        """The communicator across which `average_gradients` averages."""
        return self.comm

    def average_gradients(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Average the gradients across workers. Only called if `exchanges_gradients` is true.

        The engine may call it at the end of a backward pass; `StepInput.is_averaged` then tells
        `step` only to update.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
            UserError: a worker has ended its loop, or trains other parameters.
        """
        raise NotImplementedError

    def gradients_moved(self, replica: Replica) -> None:
        """Adapt to a change in the set of trained parameters.

        Raises:
            UserError: the rule does not support such a change, which is the default.
        """
        raise UserError(
            "layers were added, unfrozen or replaced after the model was passed to arignote.attach "
            "or wrapped in DDP, which this rule does not support. Attach or wrap the model again "
            "after the change, or use bsp. A DDP script that only unfreezes layers can also use "
            "qsgd."
        )

    def link_changed(self, replica: Replica) -> None:
        """Adapt to the network bandwidth stored in a checkpoint. All ranks must call this."""
        return

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """Temporarily load the weights for validation and saving. All ranks must call this.

        By default, these are the means over the workers. The local weights are restored afterward,
        so that saving more often does not affect training.
        """
        weights: Sequence[torch.Tensor] = ()
        if self.weights_are_local:
            weights = replica.parameters
        with self._worker_means.mean(replica, weights, self._own_weight):
            yield

    def flush(self, replica: Replica) -> None:
        """Apply pending gradients at the end of an epoch or run. All ranks must call this."""
        return

    def finish(self, replica: Replica) -> None:
        """End training and complete any pending communication. All ranks must call this."""
        self._send_signals(StepInput(samples=0), leaving=True).wait(step_name(self.steps + 1))
        self.exchange.close()

    def deliver(self) -> None:
        """Wait for the messages of earlier steps to be sent. This is not a collective call.

        A DDP worker calls this instead of `finish` if it can exit without the other workers.
        """
        return

    def state_dict(self) -> dict[str, Any]:
        """Return the state to resume from, as plain values and tensors. All ranks call this."""
        return {
            "steps": self.steps,
            "exchange_name": self.exchange.name,
            "exchange": self.exchange.state_dict(),
            "link_mbit": self.exchange.link.mbit,
            "factors_by_class": self.exchange.factors_by_class,
            "common": list(self.common_state()),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this worker's saved `state` when resuming with the same number of workers."""
        self.steps = int(state["steps"])
        # The state of another route or codec has another layout.
        if state["exchange_name"] == self.exchange.name:
            self.exchange.load_state_dict(state["exchange"])
        self._load_common(state)

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        """Restore from all workers' saved `states` when resuming with a different worker count.

        The error feedback of the compressors is not merged: it starts again from zero.
        """
        self.steps = int(states[0]["steps"])
        self._load_common(states[0])

    def _load_common(self, state: dict[str, Any]) -> None:
        for vector, saved in zip(self.common_state(), state["common"], strict=True):
            vector.copy_(saved)

    def check_layout(self, layout: int) -> None:
        """Raise a UserError if the workers train different parameters. All ranks must call this."""
        self._send_signals(StepInput(samples=0, layout=layout)).wait(step_name(self.steps + 1))

    def _send_signals(self, step_input: StepInput, *, leaving: bool = False) -> Signals:
        """Start the small all-reduce of the control flags, which the caller waits for."""
        return Signals(self.comm, step_input, stop_on_nan=self.stop_on_nan, leaving=leaving)
