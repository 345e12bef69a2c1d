"""Under trickle, the Trainer's `eval_loss` is the loss of the checkpoint of that step."""

from pathlib import Path

import pytest
from deepspeed_runs import has_newest, path_for
from pretended_hosts import fork_on_hosts

PROGRAM = Path(__file__).parents[2] / "support/worker_checks/evaluating_trainer.py"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ddp", "fsdp", pytest.param("zero", marks=has_newest)])
def test_the_logged_loss_is_the_loss_of_the_checkpoint(cli, kind):
    pytest.importorskip("transformers")
    variables = {"ARIGNOTE_RULE": "bsp/trickle:one_in=15,delay=2", "LOCAL_WORLD_SIZE": "4"}
    imports = ["transformers.trainer"]
    if kind == "zero":
        variables |= {"DS_ACCELERATOR": "cpu", "TORCHDYNAMO_DISABLE": "1"}
        variables |= {"PYTHONPATH": path_for(cli), "TRITON_CACHE_DIR": str(cli.folder)}
        imports.append("deepspeed")
    said = fork_on_hosts(cli, "aabb", PROGRAM, kind, imports=imports, **variables)[0]
    assert "trickle:one_in=15" in said
