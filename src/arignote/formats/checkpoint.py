"""Upgrade checkpoint state that was saved in older formats.

Formats 2 and 3 differ in their settings (see `formats.settings`) and in a worker's buffers, which
were stored as a list and are now stored by name. Only the model knows the names, so
`Replica.load_buffer_state` accepts both forms. The directories that `arignote.save` writes were
introduced in format 2 and need no upgrade.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from arignote.base.files import open_regular
from arignote.formats.settings import version_of

_SAME_ON_ALL = ("old", "velocity", "momentum", "centre")
"""The state keys of diloco, slowmo and easgd-sync whose vectors are identical on all workers, in
the order of `common_state`.
"""
_GPT_LAYERS = {
    "attention_norm": "norm1",
    "attention.queries_keys_values": "attn.qkv",
    "attention.out": "attn.proj",
    "mlp_norm": "norm2",
    "mlp.0": "mlp.fc1",
    "mlp.2": "mlp.fc2",
}
_GPT_NAME = re.compile(rf"(\bblocks\.\d+\.)({'|'.join(map(re.escape, _GPT_LAYERS))})(?=\.\w+$)")
_MOST_HEADER_BYTES = 2**27


def upgrade(
    common: dict[str, Any], workers: Sequence[dict[str, Any]], what: object
) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Upgrade a checkpoint's shared state and per-worker states to the current format.

    The settings in the common state stay as they are.
    """
    if version_of(common["settings"], what) > 1:
        return common, list(workers)
    rule = common["settings"]["run"]["rule"].partition(":")[0]
    workers = [_worker_of_format_1(state, rule) for state in workers]
    # In format 1, every worker stored a copy of the vectors that are identical on all workers.
    vectors = [state["rule"].pop("common") for state in workers]
    return {**_with_shared(common), "rule": vectors[0], "computed_with": {}}, workers


def _worker_of_format_1(state: dict[str, Any], rule: str) -> dict[str, Any]:
    recorder = state["recorder"]
    return {
        "parameters": [],
        **_with_shared(state),
        "rule": _rule_of_format_1(state["rule"], rule),
        "recorder": {**recorder, "seconds_taken": recorder["seconds"]},
    }


def _with_shared(state: dict[str, Any]) -> dict[str, Any]:
    """Add an empty `shared` list to the optimizer state of a Theano-MPI-style model.

    Format 1 did not store this list of shared variables.
    """
    if "optimizer" not in state or "kind" in state["optimizer"]:
        return state
    return {**state, "optimizer": {"shared": [], **state["optimizer"]}}


def _rule_of_format_1(old: dict[str, Any], rule: str) -> dict[str, Any]:
    state = dict(old)
    state["common"] = [vector for key in _SAME_ON_ALL for vector in state.pop(key, ())]
    gone = ("worker_start", "owner_start", "encoders")
    state["exchange"] = {
        key: {name: value for name, value in fields.items() if name not in gone}
        for key, fields in state["exchange"].items()
    }
    if state["exchange_name"].startswith("pair:"):
        # The `swap` rule has replaced this route, and derives its round number from the step count.
        state |= {"exchange": {}, "samples": state.get("samples", 0.0)}
    if rule in ("easgd", "asgd"):
        # Only worker 0 has rows: for each vector, the server's weights, and their mean squares if
        # the compensation is adaptive.
        rows = state.pop("rows", [])
        state["server"] = [each[0] for each in rows]
        state.pop("behind", None)
        if rule == "easgd":
            state.setdefault("velocities", [])
        else:
            state["pulled"] = state.pop("given")
            state["squares"] = [each[1] for each in rows if len(each) > 1]
    if "inner" in state:
        state["inner"] = _rule_of_format_1(state["inner"], "")
    return state


def renamed[T](weights: Mapping[str, T], names: Collection[str]) -> dict[str, T]:
    """Rename legacy GPT keys in a state dict to match the model's current parameter `names`.

    The layers of gpt-nano and gpt-small had different names in format 1. A key is renamed only if
    the model expects the new name. Subclasses of these models do, but copies of the old code do
    not.
    """

    def today(name: str) -> str:
        new = _GPT_NAME.sub(lambda match: match[1] + _GPT_LAYERS[match[2]], name)
        return new if name not in names and new in names and new not in weights else name

    return {today(name): tensor for name, tensor in weights.items()}


def count_classes(run_folder: Path) -> int:
    """Return the number of classes recorded in a run's checkpoints, or 0 if it is unknown.

    This reads only the safetensors header, so that the launcher does not need to import torch.
    """
    for path in sorted(run_folder.glob("checkpoints/step-*/common.safetensors"), reverse=True):
        try:
            with open_regular(path) as file:
                length = min(int.from_bytes(file.read(8), "little"), _MOST_HEADER_BYTES)
                structure = json.loads(json.loads(file.read(length))["__metadata__"]["structure"])
            card = dict(dict(structure["dict"])["data"]["dict"])
            return len(card["classes"]["tuple"])
        except OSError, ValueError, KeyError, TypeError, RecursionError:
            continue
    return 0
