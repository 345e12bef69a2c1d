"""`--rule`: a rule and its options, parsed once."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar, Literal

from arignote.base.errors import UserError
from arignote.config.registry import RULES
from arignote.config.spec import Options, Spec, TextSpec, parse_options, parse_spec

TWO_LEVEL = "two-level"


class RuleOptions(Options):
    """Base of the options of a rule, with the facts that the launcher needs before it starts."""

    asynchronous: ClassVar[bool] = False
    """Whether each worker takes the next batch when it is free, instead of all in step."""
    has_servers: ClassVar[bool] = False
    """Whether workers exchange with a parameter server."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        """What is sent. A codec's errors stay in weights, so few codecs suit them."""
        return "weights"

    @property
    def steps_apart(self) -> float:
        """Mean number of a worker's steps from one exchange to the next."""
        return float(getattr(self, "period", 1))

    def check(self, settings: Any) -> None:
        """Raise a UserError if the run has `Settings` with which the rule cannot work."""


@dataclass(frozen=True)
class RuleSpec(TextSpec):
    """A rule and its options, as users write them: `RuleSpec("easgd:alpha=0.5")`.

    `type` and `options` import the rule.

        NAME[:key=value,...]               registered, such as bsp:scheme=weights
        FILE.py:Class[:key=value,...]      a rule of the user's own, or package.module:Class
        INNER/OUTER                        one rule inside hosts, another across, as bsp/diloco
    """

    @cached_property
    def _spec(self) -> Spec:
        is_class = self.given is not None or "." in self.text.partition(":")[0]
        if "/" in self.text and not is_class:
            inner, _, outer = self.text.partition("/")
            return Spec(TWO_LEVEL, (), {"inner": inner, "outer": outer})
        spec = parse_spec(self.text)
        if spec.name == TWO_LEVEL:
            raise UserError(
                "write a two-level rule as INNER/OUTER, for example bsp/diloco:period=50"
            )
        return spec

    @property
    def name(self) -> str:
        """The rule without its options."""
        return self._spec.name

    @cached_property
    def type(self) -> Any:
        """The rule's class.

        Raises:
            UserError: there is no such rule.
        """
        return self.given or RULES.load(self.name)

    @cached_property
    def options(self) -> RuleOptions:
        """The validated options.

        Raises:
            UserError: there is no such rule or option, or a value is not allowed.
        """
        options_type: type[RuleOptions] = self.type.options_type
        return parse_options(options_type, self._spec, f"rule {self.name}")


def rule_spec(rule: str | type | RuleSpec, **options: Any) -> RuleSpec:
    """The spec of a rule that is given as text or as a class: `rule_spec(PairMean, period=4)`.

    Args:
        options: of a class; text holds its own.
    """
    if isinstance(rule, RuleSpec):
        return rule
    if isinstance(rule, str):
        return RuleSpec(rule)
    return RuleSpec(str(Spec(rule.__name__, (), options)), rule)
