"""Translate setting names and values from the first release to their current equivalents.

Stored runs, `-c` files, a model's `defaults` and the command line all pass through `respell`. It
leaves unknown settings unchanged, so that the usual validation accepts or rejects them.
"""

from __future__ import annotations

from typing import Any

_RENAMED_KEYS = {"loading.normalise": "loading.normalize"}
_SPEED_ONLY = {"loading.start": ("worker", "mpi_spawn"), "loading.augment": ("loader", "device")}
"""Removed settings that affected only performance, with the values that they accepted."""

_LASAGNE = "theanompi.models.lasagne_model_zoo"
_RENAMED_VALUES = {
    "train.batch_norm": {"synchronised": "synchronized"},
    "run.model": {
        "theanompi.models.alex_net:AlexNet": "alexnet",
        "theanompi.models.alex_net_sc:AlexNet": "alexnet",
        "theanompi.models.alex_net_sc:AlexNet_sc": "alexnet",
        "theanompi.models.cifar10:Cifar10_model": "cifar10-toy",
        "theanompi.models.googlenet:GoogLeNet": "googlenet",
        "theanompi.models.keras_model_zoo.wresnet:Wide_ResNet": "wide-resnet-28-4",
        "theanompi.models.lstm_theanompi:LSTM": "lstm",
        f"{_LASAGNE}.lsgan:LSGAN": "lsgan",
        f"{_LASAGNE}.lsgan_cifar10:LSGAN": "lsgan",
        f"{_LASAGNE}.resnet50:ResNet50": "resnet50",
        f"{_LASAGNE}.resnet152:ResNet152": "resnet152",
        f"{_LASAGNE}.vgg16:VGG16": "vgg16",
        f"{_LASAGNE}.wgan:WGAN": "wgan",
        "arignote.models.gpt:GPTNano": "gpt-nano",
        "arignote.models.gpt:GPTSmall": "gpt-small",
        "arignote.models.lsgan:LSGAN": "lsgan",
        "arignote.models.lsgan:LSGANDigits": "lsgan-digits",
        "arignote.models.lstm:CharLSTM": "char-lstm",
        "arignote.models.lstm:LSTM": "lstm",
        "arignote.models.mlp:MLP56M": "mlp-56m",
        "arignote.models.wgan:WGAN": "wgan",
        "arignote.models.wide_resnet:WideResNet16x4": "wide-resnet-16-4",
        "arignote.models.wide_resnet:WideResNet28x4": "wide-resnet-28-4",
    },
}

PAIR_EXCHANGES = {
    **dict.fromkeys(("swap", "pair", "pair:fp32"), "asa:fp32"),
    "pair:fp16": "asa:fp16",
    "pair:bf16": "asa:bf16",
}
"""Replacements for the removed `pair` route, which swapped vectors between workers. The `swap` rule
does this now, and uses only the exchange's codec.
"""


def respell(settings: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Translate legacy setting names and values, and return them with a message for each change.

    >>> respell({"run.data": "shards:/d,size=224", "train.epochs": 5})[0]
    {'run.data': 'prepared:/d,size=224', 'train.epochs': 5}

    The exchange `pair` can only be translated if `run.rule` is among the settings.
    """
    new: dict[str, Any] = {}
    notes: list[str] = []
    for key, value in settings.items():
        if key in _RENAMED_KEYS:
            notes.append(f"{key} has been renamed to {_RENAMED_KEYS[key]}")
            new.setdefault(_RENAMED_KEYS[key], value)
        elif value in _SPEED_ONLY.get(key, ()):
            notes.append(
                f"{key} only affected performance and is now ignored, so you can remove it"
            )
        elif key == "launch.fork_workers" and value is None:
            notes.append(f"{key} must now be true or false, and defaults to true")
        else:
            new[key] = _value(key, value) if isinstance(value, str) else value
            if isinstance(value, str) and new[key] != value:
                notes.append(f"{key}={value} is now written {new[key]}")

    rule, exchange = new.get("run.rule"), new.get("run.exchange")
    if isinstance(rule, str) and isinstance(exchange, str) and exchange in PAIR_EXCHANGES:
        swap = _swap_rule(rule)
        if swap:
            new["run.rule"], new["run.exchange"] = swap, PAIR_EXCHANGES[exchange]
            notes.append(
                f"the rule {rule} with the exchange {exchange} has been replaced by the rule "
                f"{swap} with the exchange {PAIR_EXCHANGES[exchange]}"
            )
    return new, notes


def _value(key: str, text: str) -> str:
    if key == "run.data" and text.startswith("shards:"):
        return "prepared:" + text.removeprefix("shards:")
    return _RENAMED_VALUES.get(key, {}).get(text, text)


def _swap_rule(rule: str) -> str:
    """Return the `swap` rule that replaces `rule` combined with the legacy `pair` exchange.

    Return an empty string if there is no equivalent.
    """
    name, _, options = rule.partition(":")
    if name == "swap":
        return rule
    if name == "bsp" and "/" not in rule and "scheme=weights" in options.split(","):
        return "swap:period=1"
    return ""
