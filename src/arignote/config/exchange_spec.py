"""`--exchange`: a route and a codec, parsed once."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from arignote.base.errors import UserError, unknown
from arignote.config.registry import CODECS, ROUTES
from arignote.config.spec import Options, Spec, TextSpec, parse_options, parse_spec

AUTO = "auto"
ALIASES = {
    "ar": "allreduce:fp32",
    "asa32": "asa:fp32",
    "asa16": "asa:fp16",
    "nccl32": "nccl:fp32",
    "nccl16": "nccl:fp16",
    "copper": "hier:fp32",
    "copper16": "hier:fp16",
}
"""Theano-MPI's names; its copper was a tree for one machine, which hier replaces."""


@dataclass(frozen=True)
class ExchangeSpec(TextSpec):
    """An exchange as users write it: `ExchangeSpec("asa:topk,k=0.05")`.

    `route_type`, `codec_type` and `options` import the route and the codec.

        auto                            the best lossless route for where the workers are
        ROUTE[:CODEC[,key=value...]]    registered ones; without a codec fp32
        ROUTE:FILE.py:Class[,...]       a codec of the user's own, or package.module:Class
    """

    @property
    def is_auto(self) -> bool:
        """Whether the route depends on where the workers are."""
        return self.text == AUTO

    @cached_property
    def _parts(self) -> tuple[str, Spec]:
        route, colon, rest = ALIASES.get(self.text, self.text).partition(":")
        if route == AUTO and colon:
            raise UserError(
                f"got {self.text!r}, but the exchange {AUTO} does not accept a codec, because it "
                "only chooses among lossless routes. To use a codec, specify a route, such as "
                f"asa:{rest}"
            )
        if route not in ROUTES and route != AUTO:
            if route.endswith(".py") or route.partition(",")[0] in CODECS:
                raise UserError(
                    f"the exchange {self.text!r} specifies a codec but no route. Add a route, as "
                    f"in asa:{self.text}"
                )
            known = [AUTO, *ALIASES, *(entry.name for entry in ROUTES)]
            raise UserError(unknown("exchange", self.text, known))
        name, comma, options = rest.partition(",")
        if rest and not name.strip():
            raise UserError(
                f"the exchange {self.text!r} is missing a codec name. Add a codec, or remove the "
                "':'."
            )
        return route, parse_spec(f"{name}:{options}" if comma else name or "fp32")

    @property
    def route(self) -> str:
        """Name of the route, or `auto`."""
        return self._parts[0]

    @property
    def codec(self) -> str:
        """Name of the codec, without its options."""
        return self._parts[1].name

    @property
    def name(self) -> str:
        """The text in full: aliases resolved, the codec named."""
        route, spec = self._parts
        options = "".join(f",{key}={value}" for key, value in spec.options.items())
        return AUTO if route == AUTO else f"{route}:{spec.name}{options}"

    @cached_property
    def route_type(self) -> Any:
        """The route's class."""
        return ROUTES.load(self.route)

    @cached_property
    def codec_type(self) -> Any:
        """The codec's class.

        Raises:
            UserError: there is no such codec.
        """
        return self.given or CODECS.load(self.codec)

    @cached_property
    def options(self) -> Options:
        """The codec's validated options.

        Raises:
            UserError: there is no such codec or option, the route does not carry the codec, or a
                value is not allowed.
        """
        options_type: type[Options] = self.codec_type.options_type
        carried = self.route_type.codecs
        if "*" not in carried and self.codec not in carried:
            raise UserError(
                f"the route {self.route} does not support the codec {self.codec}, because "
                f"{self.route_type.why_not}. Use asa:{self.codec}, or use {self.route} with "
                f"{' or '.join(carried)}."
            )
        return parse_options(options_type, self._parts[1], f"codec {self.codec}")

    def check(self, *, devices: Sequence[str] = (), hosts: int = 1) -> None:
        """Raise a UserError if it is wrong, or cannot serve workers on these devices and hosts.

        Args:
            devices: names of the workers' devices; empty: CPUs.
        """
        if self.route != AUTO:
            _ = self.options
            self.route_type.check_placement(devices=devices, hosts=hosts)

    def check_rule(self, rule: str, carries: str) -> None:
        """Raise a UserError if its codec does not suit what the rule exchanges.

        Args:
            carries: gradients, weights or deltas.
        """
        if self.route != AUTO and carries == "weights" and not self.codec_type.carries_weights:
            raise UserError(
                f"{rule} exchanges weights, but the codec {self.codec} only works for gradients, "
                "because it relies on error feedback to correct its compression error. Use "
                f"{self.route}:fp16, or a rule that exchanges gradients or weight updates, such as "
                "bsp or diloco."
            )


def exchange_spec(
    exchange: str | type | ExchangeSpec, *, route: str = "asa", **options: Any
) -> ExchangeSpec:
    """The spec of an exchange that is given as text or as a codec's class.

    Args:
        route, options: of a class: `exchange_spec(Float8, route="hier")`; text holds its own.
    """
    if isinstance(exchange, ExchangeSpec):
        return exchange
    if isinstance(exchange, str):
        return ExchangeSpec(exchange)
    parts = [exchange.__name__, *(f"{key}={value}" for key, value in options.items())]
    return ExchangeSpec(f"{route}:{','.join(parts)}", exchange)
