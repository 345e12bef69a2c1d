"""DeepSpeed test cases that use transformers and peft, where only worker 0 loads the weights."""

import loops
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM
from transformers.integrations import HfDeepSpeedConfig


def lora():
    """Train LoRA adapters that are created outside `zero.Init` with a different seed per worker."""
    torch.manual_seed(dist.get_rank())
    sizes = {"hidden_size": 12, "intermediate_size": 19, "num_attention_heads": 2}
    saved = LlamaForCausalLM(LlamaConfig(vocab_size=51, num_hidden_layers=1, **sizes))
    if dist.get_rank() == 0:
        saved.config.save_pretrained("model")
        save_file(saved.state_dict(), "model/model.safetensors", {"format": "pt"})
    dist.barrier()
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
