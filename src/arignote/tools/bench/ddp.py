"""Run PyTorch's DistributedDataParallel inside Arignote's trainer, as a baseline for comparisons.

`arignote compare --rules bsp,ddp` uses it, and so does `--rule arignote.bench.ddp:DDP`. Forward and
backward run through DDP, which averages the gradients over gloo, and torch's optimizer updates all
weights on every worker. The model, data, sample order, validation and checkpoints are the same as
with any other rule (synchronization strategy). It differs from Arignote's `bsp` rule as follows:

- DDP communicates during the backward pass, so that time counts as `calc`.
- All gradients have equal weight, even if a worker's batch is smaller than the others.
- Batch norm statistics come from worker 0 (DDP's `broadcast_buffers`).
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from arignote.base.errors import UserError
from arignote.rules.base import Rule, RuleOptions, StepInput, StepResult

if TYPE_CHECKING:
    from arignote.config.settings import Settings
    from arignote.replica.base import Replica


class DDPOptions(RuleOptions):
    """Options of the DDP baseline. This class adds no options, but rejects unsupported settings."""

    def check(self, settings: Settings) -> None:
        train = settings.train
        if train.shares:
            raise UserError(
                "the ddp baseline does not support uneven batch sizes. Remove the train.shares "
                "setting."
            )
        if train.compile or train.balance or train.batch_norm == "synchronized":
            raise UserError(
                "the ddp baseline does not support train.compile, train.balance or "
                "train.batch_norm=synchronized. Remove these settings."
            )


class DDP(Rule):
    """A baseline synchronization rule that uses DistributedDataParallel with the Gloo backend."""

    options_type = DDPOptions
    optimizer_is_local = False
    exchanges_gradients = True
    exchanges_weights = False
    description = "gloo"

    def start(self, replica: Replica) -> None:
        """Create the Gloo process group and wrap the model in DistributedDataParallel.

        Raises:
            UserError: the model is not a single PyTorch module on the CPU.
        """
        module: Any = getattr(replica, "module", None)
        if module is None or replica.parameters[0].device.type != "cpu":
            raise UserError(
                "the ddp baseline only supports an arignote.Model on CPUs, because it wraps a "
                "single module and communicates over Gloo. Remove ddp from the comparison, or "
                "pass --devices cpu"
            )
        from torch import nn
        from torch.nn.parallel import DistributedDataParallel

        from arignote.tools.bench.harness import gloo_group, least_sent_bytes

        super().start(replica)
        replica.disable_flat_gradients()
        self._sent = least_sent_bytes(
            sum(v.nbytes for v in replica.parameters) // 4, self.comm.size
        )
        self._group = ExitStack()
        self._group.enter_context(gloo_group(self.comm))
        plain, trained = module.forward, [p for p in module.parameters() if p.requires_grad]
        self._has_run = False

        def run(*inputs: Any, **named: Any) -> Any:
            self._has_run = True
            # Without inputs, produce zero gradients so that this worker joins DDP's all-reduce.
            return plain(*inputs, **named) if inputs or named else 0 * sum(p.sum() for p in trained)

        wrapped = nn.Module()
        wrapped.module, wrapped.forward = module, run
        self._ddp: Any = DistributedDataParallel(wrapped, gradient_as_bucket_view=True)
        # Bypass DDP in validation, where workers may have different numbers of batches.
        module.forward = lambda *inputs, **named: (self._ddp if module.training else plain)(
            *inputs, **named
        )
        self._module = module

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        if not step_input.samples:
            # This worker has no samples, but the other workers wait for its gradient.
            self._ddp().backward()
        elif not self._has_run:
            raise UserError(
                "the ddp baseline requires a model whose loss method calls self.module(...), "
                "because DDP only averages gradients that are computed through that call. Remove "
                "ddp from the comparison."
            )
        self._has_run = False
        self.recorder.end("calc")
        result = self.synchronize(step_input)
        self.recorder.end("sync")
        replica.update()
        self.recorder.sent(self._sent)
        self.recorder.end("calc")
        self.steps += 1
        return result

    def finish(self, replica: Replica) -> None:
        """Unwrap the model, destroy the Gloo process group and finish the rule."""
        del self._module.forward, self._ddp
        self._group.close()
        super().finish(replica)
