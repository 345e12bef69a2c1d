"""The options of bsp."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field, model_validator

from arignote.base.errors import UserError
from arignote.rules.base import RuleOptions

if TYPE_CHECKING:
    from arignote.config.settings import Settings


class BSPOptions(RuleOptions):
    """Options of bsp."""

    scheme: Literal["auto", "gradient", "weights"] = "auto"
    """gradient: average gradients, then update (cdd); weights: update, then average (avg); auto:
    gradient, but weights for models that show no gradients."""
    sharded: Literal["auto", "on", "off"] = "auto"
    """Each worker updates a slice of the weights; auto: on the CPUs of one host, if possible."""
    overlap: Literal["auto", "on", "off"] = "auto"
    """Exchange gradients while backward still runs; auto: across hosts and on GPUs, except for
    tiny models."""
    factors: Literal["auto", "on", "off"] = "auto"
    """Send the inputs and output gradients of a dense layer, and the used rows of an embedding,
    instead of its gradient; auto: across hosts, where that is faster; on: wherever it is exact."""
    delay: Annotated[int, Field(ge=0, le=1)] = 0
    """1: exchange gradients while the next step is computed, and apply them one step late."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        return "weights" if self.scheme == "weights" else "gradients"

    @property
    def required(self) -> list[str]:
        """The options that are set to `on`, all of which need gradients."""
        return [name for name in ("sharded", "overlap", "factors") if getattr(self, name) == "on"]

    @model_validator(mode="after")
    def _one_of_them(self) -> BSPOptions:
        required = self.required
        if self.sharded == "on" and len(required) > 1:
            raise ValueError(
                f"sharded=on and {required[1]}=on exclude each other: weights can only be gathered "
                "once they are updated; choose one"
            )
        if self.factors == "on" and self.overlap == "off":
            raise ValueError("factors travel during backward, so factors=on excludes overlap=off")
        if self.scheme == "weights" and required:
            raise ValueError(f"{required[0]}=on goes with scheme=gradient only: leave it out")
        if self.delay and (self.scheme == "weights" or required):
            raise ValueError("delay=1 excludes scheme=weights, sharded=on, overlap=on, factors=on")
        return self

    def check(self, settings: Settings) -> None:
        """See `RuleOptions.check`: a late gradient would be unscaled by a newer loss scale."""
        if self.delay and settings.train.precision == "fp16":
            raise UserError("bsp:delay=1 does not work with train.precision=fp16: use bf16")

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
            raise UserError(f"bsp:{option}=on is not possible: {reason_not}; use {option}=auto")
        if value == "auto":
            return by_itself and not reason_not
        return bool(value == "on")
