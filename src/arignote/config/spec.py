"""Parse specs: strings such as `bsp:scheme=weights` that select a plug-in and set its options.

    NAME[:argument][,key=value...]

NAME is either a built-in name or a custom class: `path/to/file.py:Class` or `package.module:Class`.
For a custom class, the text before the first colon contains a dot, which built-in names never do,
and the options follow a second colon: `my_rule.py:PairMean:period=4`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, get_args

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic_core import core_schema

from arignote.base.errors import UserError, unknown

Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Probability = Annotated[float, Field(gt=0, le=1)]
Period = Annotated[int, Field(ge=1, le=10**9)]


class Options(BaseModel):
    """Base class for the options of a rule, codec or dataset.

    Declare each option as a field with a type, a valid range and a default. The docstring below a
    field becomes its description in docs/settings.md. Options are validated before any worker
    starts.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True)


@dataclass(frozen=True)
class TextSpec:
    """A string setting that is parsed lazily, on first use.

    This makes it safe to read the settings of someone else's run, because the rule or codec files
    that they refer to are not executed.
    """

    text: str
    given: type | None = None
    """The class that the text names, if the caller passed it. Otherwise it is looked up by name."""

    def __str__(self) -> str:
        return self.text

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> core_schema.CoreSchema:
        """Tell pydantic to parse and serialize this type as a string."""
        return core_schema.no_info_after_validator_function(
            cls,
            core_schema.str_schema(),
            serialization=core_schema.plain_serializer_function_ser_schema(str),
        )


@dataclass(frozen=True)
class Spec:
    """The name, arguments and options parsed from a string like `imagefolder:/d,size=32`."""

    name: str
    arguments: tuple[str, ...] = ()
    options: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        """Format the spec as users write it: `name:argument,key=value`."""
        parts = [*self.arguments, *(f"{key}={value}" for key, value in self.options.items())]
        return f"{self.name}{':' if parts else ''}{','.join(parts)}"


def parse_spec(text: str) -> Spec:
    """Split a spec string into its name, positional arguments and `key=value` options.

    >>> parse_spec("bsp:scheme=weights")
    Spec(name='bsp', arguments=(), options={'scheme': 'weights'})
    >>> parse_spec("my_rule.py:PairMean:period=4")
    Spec(name='my_rule.py:PairMean', arguments=(), options={'period': '4'})

    Raises:
        UserError: the name is empty, a part is only spaces, or an option is given twice.
    """
    name, colon, rest = text.partition(":")
    if not name.strip():
        raise UserError(f"got {text!r}, but expected name[:argument][,key=value...]")
    if colon and "." in name:
        class_name, colon, rest = rest.partition(":")
        if not class_name.strip().isidentifier():
            raise UserError(f"got {text!r}, but expected {ascii(name)[1:-1]}:Class[:key=value,...]")
        name = f"{name}:{class_name}"
    arguments: list[str] = []
    options: dict[str, str] = {}
    for part in filter(None, rest.split(",")):
        if not part.strip():
            raise UserError(
                f"{text!r} contains an empty option. Fill it in, or remove the extra ':' or ','."
            )
        key, equals, value = part.partition("=")
        if not equals:
            arguments.append(part)
        elif key.strip() in options:
            raise UserError(f"{text!r} sets {key.strip()!r} twice. Remove the duplicate.")
        else:
            options[key.strip()] = value.strip()
    return Spec(name.strip(), tuple(arguments), options)


def parse_options[AnyOptions: BaseModel](
    model: type[AnyOptions], spec: Spec, what: str
) -> AnyOptions:
    """Convert the spec's string options to typed values, and return them as a `model` instance.

    Raises:
        UserError: an option is unknown, out of range or of the wrong type.
    """
    if spec.arguments:
        keys = ", ".join(model.model_fields) or "none"
        raise UserError(
            f"{what}: got {spec.arguments[0]!r}, but expected key=value. The valid keys are: {keys}"
        )
    try:
        return model.model_validate_strings(spec.options)
    except ValidationError as error:
        raise UserError(one_line(error, model, prefix=f"{what}: ")) from None


def one_line(error: ValidationError, model: type[BaseModel], prefix: str = "") -> str:
    """Format the first error of a pydantic `ValidationError` as a one-line message."""
    finding = error.errors(include_url=False)[0]
    path = [str(part) for part in finding["loc"]]
    if finding["type"] == "extra_forbidden":
        owner = model
        for part in path[:-1]:
            owner = _section(owner, part)
        kind = "key" if path[:-1] or not _has_sections(owner) else "section"
        where = f" in [{'.'.join(path[:-1])}]" if path[:-1] else ""
        return f"{prefix}{unknown(kind + where, path[-1], owner.model_fields)}"
    reason = finding["msg"].removeprefix("Value error, ")
    reason = reason[0].lower() + reason[1:]
    where = ".".join(part for part in path if not part.isdigit())
    return f"{prefix}{where + ': ' if where else ''}{_shown(finding.get('input'))}{reason}"


def _shown(got: Any) -> str:
    """Format an invalid value for an error message, or return "" if it should not be shown."""
    # An error about a whole section already says which keys conflict.
    if isinstance(got, (dict, BaseModel)):
        return ""
    try:
        return f"got {got!r}, "
    except ValueError, RecursionError:
        # Python refuses to print numbers with thousands of digits.
        return ""


def _section(model: type[BaseModel], name: str) -> type[BaseModel]:
    """Return the pydantic model of the field `name`, or `model` if the field is a plain value."""
    annotation = model.model_fields[name].annotation
    for candidate in (annotation, *get_args(annotation)):
        if isinstance(candidate, type) and issubclass(candidate, BaseModel):
            return candidate
    return model


def _has_sections(model: type[BaseModel]) -> bool:
    return any(_section(model, name) is not model for name in model.model_fields)
