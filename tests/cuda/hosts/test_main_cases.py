"""What the README promises for two hosts with GPUs, on the stand-in for CUDA."""

import json
import re

import pytest
from gain_lines import ABOUT_GAIN

pytestmark = pytest.mark.cold

NEWS = [
    "copied |retrieved |sending (?!.*gradients)|fetching ",
    "starting 4 workers|waiting for the |waiting for worker . to join",
    ABOUT_GAIN,
    "switching ",
    "worker 3 on b was killed|the Trainer is resuming",
]
"""How the lines begin that only say what the run does."""
HIDDEN_TRITON = r"\w+ cannot use its Triton .*import of triton halted"
"""The stand-in hides Triton, whose interpreter is slow."""
RECORDED = """
import torch, torch.distributed as dist

dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64).cuda())
optimizer = torch.optim.SGD(model.parameters())
for _ in range(40):
    model(torch.ones(4, 64).cuda()).sum().backward()
    optimizer.step()
    dist.barrier()
    torch.cuda.synchronize()
"""


@pytest.mark.parametrize("way", ["over TLS", pytest.param("directly", marks=pytest.mark.slow)])
def test_32_bits_end_with_the_bits_of_plain_ddp_over_nccl(hosts, way):
    cases = [{"loop": loop} for loop in ("ddp", "ddp_fp16", "ddp_bf16", "ddp_accumulating")]
    plain = hosts.train_without_us(cases)
    late = [case | {"delay_ms": 1} for case in [*cases, {"loop": "fsdp_overlapping"}]]
    output, (*ours, sharded) = hosts.train("--rule qsgd:bits=32", late, way=way)
    assert "sending the gradients of DDP(Net) uncompressed" in output
    assert ours == plain
    for result in (*ours[0], *sharded):
        assert result["backend"] == "nccl" and result["distance"] < 1e-5


def test_a_trainer_in_bf16_hands_over_and_recovers_from_a_kill(hosts):
    output = hosts.run("--rule auto --restarts 1 language_model.py", gpus=2, rate="4mbit")
    hand_over = r"switching DDP\(LlamaForCausalLM\) to bsp/trickle"
    story = f"{hand_over}.*worker 3 on b was killed by SIGKILL.*checkpoint-14.*{hand_over}"
    assert re.search(story, output, re.DOTALL), output
    for rank in range(4):
        facts = json.loads((hosts.project / f"result-{rank}.json").read_text())
        assert (facts["device"], facts["dtype"]) == (f"cuda:{rank % 2}", "torch.bfloat16")
        assert (facts["first_step"], facts["last_step"]) == (14, 27)
        # The loss begins at log(64) = 4.2, and a host alone could only halve it.
        assert facts["first_loss"] < 1.7 and facts["last_loss"] < 0.6 * facts["first_loss"], facts
    assert (hosts.project / "out/checkpoint-27/rng_state_3.pth").is_file()
    ours = re.findall("arignote: (.*)", output)
    warnings = [line for line in ours if not re.match("|".join([*NEWS, HIDDEN_TRITON]), line)]
    assert not warnings
    assert not re.search("Warning|Traceback", output), output


def test_watch_shows_the_memory_of_each_hosts_gpu(hosts):
    (hosts.project / "recorded.py").write_text(RECORDED)
    hosts.run("--rule qsgd:bits=32 --out runs/one recorded.py")
    shown = hosts.python("-m arignote watch runs/one")
    for host in "localhost", "b":
        assert re.search(rf"(?m)^{host} +1 +\d+% +[1-9][\d.]* MB of [\d.]+ GB", shown), shown
