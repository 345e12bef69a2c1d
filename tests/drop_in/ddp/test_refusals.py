"""Each refusal of a DDP script is a UserError of one line that names the feature.

`test_troubles.py` has those that need `arignote run`, and shows how a refused run ends.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from torch_launch import run_workers

SCRIPT = Path(__file__).parent / "user_scripts/refused.py"
FEATURES = {
    "subgroup": "DDP on a subset of the workers. Use ARIGNOTE_RULE=qsgd",
    "norm_over_subgroup": "SyncBatchNorm on a subset of the workers. Use ARIGNOTE_RULE=qsgd",
    "ignored_parameter": "parameters that DDP is configured to ignore. Use ARIGNOTE_RULE=qsgd",
    "hook": "the communication hook fp16_compress_hook",
    "join": r"join\(\)\. Use ARIGNOTE_RULE=qsgd",
    "delayed_all_reduce": "a delayed or compiled all_reduce",
    "compiled_all_reduce": "a delayed or compiled all_reduce",
    "asynchronous_rule": "the asynchronous rule easgd",
    "delayed_gradients": "bsp:delay=1",
    "sharded_update": "sharded=on",
    "zero": "ZeroRedundancyOptimizer.*=qsgd",
    "lbfgs": "LBFGS.*=qsgd",
    "no_optimizer": r"manual weight updates.* torch\.optim\.Optimizer.*=qsgd",
    "sharded_weights_in_wrapper": "DDP on a model with sharded parameters",
    "sharded_weights_in_optimizer": "tensor parallelism, expert parallelism",
    "fsdp": "use FSDP1 .*can run without ARIGNOTE_RULE.*fsdp_version: 2 in Accelerate",
    "deepspeed": "DeepSpeed. Use ARIGNOTE_RULE=auto instead, or run the script without",
    "deepspeed_with_configured_optimizer": "DeepSpeed",
    "attach": r"calls arignote\.attach",
    "other_size": "world_size=3 when the launcher assigned world_size=2",
    "other_rank": "rank=[01] when the launcher assigned rank=[01]",
    "no_size": r"file://\S+ without a world_size",
    "other_torch": r"DDP from torch \d",
    "different_rules": "has ARIGNOTE_RULE=diloco .* worker 0 has ARIGNOTE_RULE=bsp",
}


def test_each_refusal_names_its_feature_on_all_workers(cli):
    run_workers(cli, 2, SCRIPT, *FEATURES, ARIGNOTE_RULE="bsp")
    for rank in range(2):
        errors = json.loads((cli.folder / f"refused-{rank}.json").read_text())
        wrong = {
            name: errors.get(name)
            for name, feature in FEATURES.items()
            if not re.fullmatch(f"UserError: .*{feature}.*", errors.get(name, ""))
        }
        assert wrong == {}


@pytest.mark.slow
def test_a_refusal_names_no_rule_if_none_was_given(cli):
    call = "torch.distributed.init_process_group('gloo', rank=0, world_size=1)"
    (cli.folder / "train.py").write_text(f"import torch\n{call}")
    ended = run_workers(cli, 2, "train.py", code=2, ARIGNOTE_CONNECT="one-port")
    said = ended[0].stderr
    assert "cannot connect the workers because the script uses world_size=1 when" in said
    assert "--rule" not in said and "Traceback" not in said
