"""The framework integrations exchange their values as JSON, so workers unpickle nothing."""

import re
from pathlib import Path

import arignote

SCRIPT = """
import pickle, torch, torch.distributed as dist
from arignote.drop_in.frameworks.json_collectives import all_gather_json, broadcast_json
dist.init_process_group("gloo")
dist.distributed_c10d._unpickler = pickle.loads = None
values = ["", {"caf\\xe9 \\udcff": [3, None, 1.5] * 100}]
assert all_gather_json(values[dist.get_rank()]) == values
assert all_gather_json([]) == [[], []]
for first, second in values, values[::-1]:
    assert broadcast_json(second if dist.get_rank() else first) == first
print("exchanged", flush=True)
dist.destroy_process_group()
"""


def test_values_of_different_lengths_arrive_without_pickle(cli, tmp_path):
    (script := tmp_path / "exchange.py").write_text(SCRIPT)
    assert "exchanged" in cli("run", "-n", "2", str(script)).out


def test_no_code_for_unmodified_scripts_or_for_ssh_unpickles():
    # `Communicator.allgather_object` sends JSON, unlike torch's `all_gather_object`.
    unpickles = re.compile(
        r"\b(all_gather|gather|broadcast|scatter|send|recv)_object(_list)?\("
        r"|^\s*(import|from) (cloud)?pickle\b|arignote\.comm\.objects",
        re.MULTILINE,
    )
    root = Path(arignote.__file__).parent
    files = [file for name in ("drop_in", "session", "ssh") for file in (root / name).rglob("*.py")]
    assert files and [file for file in files if unpickles.search(file.read_text())] == []
