"""Validate `--rule` and `--exchange`, and pass them to the workers in environment variables."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from arignote.base.errors import UserError
from arignote.base.rule_names import EXCHANGE_VARIABLE, RULE_VARIABLE, is_qsgd
from arignote.config.exchange_spec import AUTO, ExchangeSpec
from arignote.config.names import normalize_exchange, normalize_rule
from arignote.config.rule_spec import RuleSpec
from arignote.config.settings import Launch
from arignote.config.shares import Shares
from arignote.drop_in.qsgd.options import checked_options
from arignote.launch_common.placement import devices_here, place

_AUTOLOAD = "TORCH_DEVICE_BACKEND_AUTOLOAD"
"""If this is set to anything but 1, `import torch` does not call Arignote's entry point."""


def rule_variables(rule: str | None, exchange: str | None, settings: Launch) -> dict[str, str]:
    """Return the environment variables that select the rule and exchange strategy, if any.

    Args:
        rule, exchange: the command-line values. If None, the launcher's environment is used.

    Raises:
        UserError: a value is unknown, the two are incompatible, or scripts cannot use the rule.
    """
    if rule is None:
        rule = os.environ.get(RULE_VARIABLE) or None
    if exchange is None:
        exchange = os.environ.get(EXCHANGE_VARIABLE) or None
    if rule is None and exchange is None:
        return {}
    if os.environ.get(_AUTOLOAD, "1") != "1":
        raise UserError(
            f"the environment variable {_AUTOLOAD} prevents torch from loading Arignote's rule "
            "into your script. Unset it and try again."
        )
    rule, exchange = rule and normalize_rule(rule), exchange and normalize_exchange(exchange)
    if rule is not None and is_qsgd(rule):
        checked_options(rule, exchange)
        return {RULE_VARIABLE: rule, EXCHANGE_VARIABLE: AUTO}
    rule_spec = RuleSpec("bsp" if rule is None else rule)
    exchange_spec = ExchangeSpec(AUTO if exchange is None else exchange)
    names = (rule_spec.name, exchange_spec.codec)
    variables = _module_variables(names)
    _refuse_unsuited(rule_spec)
    placement = place(settings, has_servers=False)
    exchange_spec.check(devices=devices_here(settings), hosts=len(placement.hosts) or 1)
    exchange_spec.check_rule(rule_spec.name, rule_spec.options.carries)
    variables[RULE_VARIABLE] = _with_full_path(rule_spec.text, rule_spec.name, separators=":")
    route, colon, codec = exchange_spec.text.partition(":")
    codec = _with_full_path(codec, exchange_spec.codec, separators=":,")
    variables[EXCHANGE_VARIABLE] = route + colon + codec
    return variables


def check_shares(text: str | None, settings: Launch, *, knows_workers: bool = True) -> None:
    """Validate `--shares`, if given: it needs one share per worker and a fixed worker count."""
    if not text:
        return
    shares = Shares.parse(text, settings.workers if knows_workers else text.count(",") + 1)
    if 0 < settings.min_workers < settings.workers:
        raise UserError(
            f"{shares.option} requires a fixed number of workers. Remove the --min-workers option."
        )


def _refuse_unsuited(rule: RuleSpec) -> None:
    """Raise a UserError if the rule cannot work with an unmodified training script."""
    options = rule.options
    if options.asynchronous:
        raise UserError(
            f"--rule {rule.name} is asynchronous and requires Arignote's data loader, which an "
            "unmodified script does not use. Use a synchronous rule (bsp, local-sgd or diloco), or "
            "remove --rule and pass the rule to arignote.attach in your script, which requires MPI."
        )
    if rule.name != "bsp":
        return
    for option, value in (("delay", 1), ("sharded", "on")):
        if getattr(options, option) == value:
            raise UserError(
                f"--rule bsp:{option}={value} only works with the training loop of `arignote "
                f"train`, but your script has its own loop. Remove {option}={value} from the rule."
            )


def _with_full_path(text: str, name: str, *, separators: str) -> str:
    """Make the path in a `FILE.py:Class` plug-in absolute, since the script may change directory.

    Args:
        name: the rule or codec that `text` begins with.
        separators: the characters at which the workers split the text.
    """
    file = name.rpartition(":")[0]
    if not file.endswith(".py"):
        return text
    path = str(Path(file).resolve())
    for separator in separators:
        if separator in path:
            raise UserError(
                f"the path {path} contains {separator!r}, which is used as a separator in this "
                "option. Move the file to a path without that character."
            )
    return text.replace(file, path, 1)


def _module_variables(names: tuple[str, ...]) -> dict[str, str]:
    """Make plug-in modules in the working directory importable by the launcher and the workers."""
    modules = [name.rpartition(":")[0] for name in names]
    tops = [one.partition(".")[0] for one in modules if one and not one.endswith(".py")]
    if not any(Path(top).is_dir() or Path(f"{top}.py").is_file() for top in tops):
        return {}
    folder = str(Path.cwd())
    sys.path.append(folder)
    folders = [os.environ.get("PYTHONPATH", ""), folder]
    return {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
