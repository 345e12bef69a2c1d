"""Describe the public Python API and check it for backward compatibility.

Each "fact" about the API is one line of tests/surface/released.txt:

    python arignote.rules.base:Rule.comm                 this name exists
    python arignote:save(folder, *, keep=2, **things)    every call of this form still binds
    abstract arignote:Model build                        a subclass must define no more than these

The checks inspect imported objects instead of the source, because many names are resolved lazily.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from inspect import Parameter
from typing import Any

import arignote

PATHS = {
    "bench.ddp": "DDP",
    "bench.harness": "Case Row gloo_group measure report",
    "config.spec": "Fraction NonNegative Options Period Positive Probability Spec",
    "data.base": "open_data",
    "exchange.base": "BlockCodec Codec",
    "hooks": "CodecState codec_hook",
    "jit": "jit",
    "launch.hosts": "find_allocation read_hostfile",
    "replica.base": "Replica",
    "rules.base": "Rule RuleOptions StepInput StepResult",
    "rules.periodic": "Periodic PeriodicOptions",
    "script.replica": "AttachedReplica",
    "torch_backend": "register",
}
"""Public names beyond `arignote.__all__`, the models and `arignote.horovod`. See docs/api.md."""
ONLY_THE_NAME = ("DDP", "AttachedReplica")
"""Classes whose members are not listed. `ATTACHED` covers the members of `AttachedReplica`."""
NOT_HOROVODS = ("Coordinator", "Operation", "T", "running")
"""Helpers that `import *` brings into `arignote.horovod`."""
ATTACHED = "arignote:attach()"
"""A placeholder name for the object that `attach` returns."""
REFERENCE = re.compile(r"AttachedReplica\n(?: .*\n)*? +members: \[(.*?)\]", re.DOTALL)
"""Matches the list of `AttachedReplica`'s public members in docs/api.md."""


def facts(reference: str) -> Iterator[str]:
    """Describe today's Python interface; `reference` is the text of docs/api.md."""
    from arignote import horovod
    from arignote.registry import MODELS

    names = [f"arignote:{name}" for name in arignote.__all__]
    names += [f"arignote.{path}:{name}" for path, some in PATHS.items() for name in some.split()]
    for name in (*dir(horovod), *horovod._BUILT):
        home = getattr(getattr(horovod, name), "__module__", "")
        if (
            name[0] != "_"
            and home.startswith("arignote.compat.horovod")
            and name not in NOT_HOROVODS
        ):
            names.append(f"arignote.horovod:{name}")
    for name in names:
        yield from [f"python {name}"] if name.endswith(ONLY_THE_NAME) else describe(name)
    yield from (f"python arignote.{entry.target}" for entry in MODELS)
    for member in ("close", *re.findall(r"\w+", REFERENCE.findall(reference)[0])):
        yield from describe(f"{ATTACHED}.{member}")


def describe(name: str) -> Iterator[str]:
    """Yield lines that describe an object's signature and, for a class, its public members."""
    value = _find(name)
    yield f"python {name}{_written(value)}"
    if inspect.isclass(value):
        for member in _members(value):
            yield f"python {name}.{member}{_written(_find(f'{name}.{member}'))}"
        yield " ".join(["abstract", name, *sorted(getattr(value, "__abstractmethods__", ()))])


def problem(fact: str) -> str:
    """Return why an entry of the released API no longer holds, or an empty string if it does."""
    kind, _, text = fact.partition(" ")
    name, rest = re.fullmatch(r"([\w.]+:(?:attach\(\)\.)?[\w.]+)(.*)", text).groups()
    try:
        value = _find(name)
    except (AttributeError, ImportError):
        return "it is gone"
    if kind == "abstract":
        more = set(getattr(value, "__abstractmethods__", ())) - set(rest.split())
        return f"subclasses must now define {', '.join(sorted(more))}" if more else ""
    today = _written(value)
    if rest and not (today and compatible(rest, today)):
        return f"it is now {today or 'no function'}"
    return ""


def compatible(before: str, today: str) -> bool:
    """Return whether the signature `today` is backward compatible with the signature `before`."""
    old, new = _parse(before), _parse(today)
    positions = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
    kinds = {parameter.kind for parameter in new}
    ordered = [parameter for parameter in new if parameter.kind in positions]
    named = {p.name: p for p in new if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)}
    required = {p.name for p in new if p.default is p.empty and p.kind not in _VARIABLE}
    for number, parameter in enumerate(old):
        if parameter.kind in _VARIABLE:
            # A new positional parameter would take what went to *args.
            if parameter.kind not in kinds or (
                parameter.kind is Parameter.VAR_POSITIONAL and len(ordered) != number
            ):
                return False
            continue
        if parameter.kind in positions and number < len(ordered):
            match = ordered[number]
        elif parameter.kind in positions and Parameter.VAR_POSITIONAL not in kinds:
            return False
        else:
            match = named.get(parameter.name)
        if parameter.kind is not Parameter.POSITIONAL_ONLY and match != named.get(parameter.name):
            return False
        if match is None or parameter.default not in (Parameter.empty, match.default):
            return False
        required.discard(match.name)
    return not required


_VARIABLE = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class _Text(str):
    """A string whose repr has no quotes, used as a placeholder default in signatures."""

    __repr__ = str.__str__


def _written(value: Any) -> str:
    """Return the signature of a function or class without annotations, or an empty string."""
    if inspect.isclass(value):
        # A constructor that is inherited from another package changes with that package.
        bases = filter(_ours, value.__mro__)
        if not any({"__init__", "_fields"} & vars(base).keys() for base in bases):
            return ""
    elif not inspect.isroutine(value):
        return ""
    parameters = inspect.signature(value).parameters.values()

    def default(value: Any) -> Any:
        plain = value is None or type(value) in (bool, int, float, str) or value == ()
        return value if plain or value is Parameter.empty else _Text("...")

    plain = [p.replace(annotation=p.empty, default=default(p.default)) for p in parameters]
    return str(inspect.Signature([p for p in plain if p.name != "self"]))


def _parse(written: str) -> list[Parameter]:
    function = eval(f"lambda {written[1:-1]}: None")  # our own file, and only literals
    return list(inspect.signature(function).parameters.values())


def _find(name: str) -> Any:
    if name.startswith(ATTACHED):
        value, path = _attached(), name.removeprefix(f"{ATTACHED}.")
    else:
        module, _, path = name.partition(":")
        value = import_module(module)
    for part in path.split("."):
        if inspect.isclass(value) and not hasattr(value, part) and part in _members(value):
            return None  # an attribute of the instances
        value = getattr(value, part)
    return value


@cache
def _attached() -> type:
    """Return the class of the object that `attach` returns."""
    import torch

    module = torch.nn.Linear(1, 1)
    replica = arignote.attach(module, torch.optim.SGD(module.parameters(), lr=0.1))
    replica.close()
    return type(replica)


def _ours(owner: type) -> bool:
    return owner.__module__.startswith("arignote.")


@cache
def _members(owner: type) -> list[str]:
    """Return the public attributes that `owner` and its base classes in Arignote define."""
    names = set()
    for base in filter(_ours, owner.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base)}
        for node in ast.walk(ast.parse(inspect.getsource(base))):
            stored = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
            if stored and ast.unparse(node.value) == "self":
                names.add(node.attr)
    # pydantic's own members begin with model_.
    hidden = ("_", "model_") if hasattr(owner, "model_fields") else "_"
    return sorted(name for name in names if not name.startswith(hidden))
