"""The options of the `bsp` rule (synchronous data-parallel training) and their validation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field, model_validator

from arignote.base.errors import UserError
from arignote.rules.base import RuleOptions

if TYPE_CHECKING:
    from arignote.config.settings import Settings


class BSPOptions(RuleOptions):
    """Options of the `bsp` rule (synchronous data-parallel training)."""

    scheme: Literal["auto", "gradient", "weights"] = "auto"
    """What the workers average. `gradient` averages the gradients before the optimizer step (cdd in
    Theano-MPI), and `weights` averages the weights after it (avg in Theano-MPI). `auto` averages
    gradients unless the model does not expose them."""
    sharded: Literal["auto", "on", "off"] = "auto"
    """Whether to shard the optimizer step, so that each worker updates only a slice of the weights.
    `auto` shards it when possible if all workers run on the CPUs of one host."""
    overlap: Literal["auto", "on", "off"] = "auto"
    """Whether to exchange gradients while the backward pass is still running. `auto` does so across
    hosts and on GPUs, except for very small models."""
    factors: Literal["auto", "on", "off"] = "auto"
    """Whether to send sufficient factors instead of full gradients. These are the inputs and output
    gradients of a dense layer, or the rows of an embedding that the batch used. `auto` sends them
    across hosts when that is faster, and `on` sends them wherever the result is exact."""
    delay: Annotated[int, Field(ge=0, le=1)] = 0
    """Set this to 1 to exchange the gradients while the next step is computed. The gradients are
    then applied one step late."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        return "weights" if self.scheme == "weights" else "gradients"

    @property
    def required(self) -> list[str]:
        """The names of the options that are set to `on`. Each of them requires gradients."""
        return [name for name in ("sharded", "overlap", "factors") if getattr(self, name) == "on"]

    @model_validator(mode="after")
    def _one_of_them(self) -> BSPOptions:
        required = self.required
        if self.sharded == "on" and len(required) > 1:
            raise ValueError(
                f"sharded=on cannot be combined with {required[1]}=on, because sharded weights "
                "can only be gathered after they have been updated. Remove one of the two "
                "options."
            )
        if self.factors == "on" and self.overlap == "off":
            raise ValueError(
                "factors=on cannot be combined with overlap=off, because the factors are sent "
                "during the backward pass"
            )
        if self.scheme == "weights" and required:
            raise ValueError(
                f"{required[0]}=on requires scheme=gradient. Remove the option or change the "
                "scheme."
            )
        if self.delay and (self.scheme == "weights" or required):
            raise ValueError(
                "delay=1 cannot be combined with scheme=weights, sharded=on, overlap=on or "
                "factors=on"
            )
        return self

    def check(self, settings: Settings) -> None:
        """Reject `delay=1` with fp16, where a late gradient would get the wrong loss scale."""
        if self.delay and settings.train.precision == "fp16":
            raise UserError(
                "bsp:delay=1 does not work with train.precision=fp16. Use bf16 instead."
            )

    def wants(self, option: str, *, by_itself: bool, reason_not: str) -> bool:
        """Return whether to enable a feature whose option is auto, on or off.

        Args:
            by_itself: whether `auto` enables it where it is possible.
            reason_not: why it is not possible; empty if it is.

        Raises:
            UserError: the option is `on`, but the feature is not possible.
        """
        value = getattr(self, option)
        if value == "on" and reason_not:
            raise UserError(
                f"bsp:{option}=on cannot be used because {reason_not}. Set {option}=auto instead."
            )
        if value == "auto":
            return by_itself and not reason_not
        return bool(value == "on")
