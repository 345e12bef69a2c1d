"""Cases for `loops.py` with transformers and peft, under which only worker 0 loads weights."""

import loops
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM
from transformers.integrations import HfDeepSpeedConfig


def lora():
    """The adapters are created outside of `zero.Init`, with each worker's own random numbers."""
    torch.manual_seed(dist.get_rank())
    config = loops.config_for(3)
    active = HfDeepSpeedConfig(config)
    base = AutoModelForCausalLM.from_pretrained("model")
    assert active.is_zero3() and all(hasattr(one, "ds_id") for one in base.parameters())
    found = {"loaded": loops.weights_of(base)}
    model = get_peft_model(base, LoraConfig(r=3, target_modules=["q_proj", "v_proj"]))
    engine = loops.engine_for(model, config)
    for _ in range(3 * loops.ACCUMULATION):
        tokens = torch.randint(51, (4, 7)).to(engine.device)
        engine.backward(engine(input_ids=tokens, labels=tokens).loss)
        engine.step()
    return found | {"weights": loops.weights_of(model)}


loops.main(globals())
