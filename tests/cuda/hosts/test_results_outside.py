"""A Trainer whose `output_dir` lies in the home folder, with another user on the second host."""

import json

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.cold]


def test_it_saves_rotates_loads_its_best_model_and_resumes(hosts):
    results = hosts.project.parent / "results/vit"
    for steps, resumed in ((6, None), (10, "checkpoint-6")):
        output = hosts.run(f"--rule auto best_model.py --output_dir ~/results/vit {steps}")
        for rank in range(2):
            facts = json.loads((hosts.project / f"result-{rank}.json").read_text())
            assert facts == {"resumed": resumed, "best": "checkpoint-2", "is_best": True}, output
        assert {path.name for path in results.iterdir()} == {"checkpoint-2", f"checkpoint-{steps}"}
        assert (results / f"checkpoint-{steps}/rng_state_1.pth").is_file()
        assert not (hosts.project / ".arignote").exists(), output
