"""Write a tiny model with random weights, and a few samples, for the program that is named.

It runs in that program's environment, and downloads nothing.
"""

import json
import sys
from pathlib import Path

import torch

SAMPLES = [{"instruction": f"Add 1 to {n}.", "input": "", "output": str(n + 1)} for n in range(24)]
WIDTH, LAYERS, HEADS = 16, 2, 2


def tokenizer():
    """Write a tokenizer of single bytes."""
    from tokenizers import ByteLevelBPETokenizer

    made = ByteLevelBPETokenizer()
    made.train_from_iterator([""], vocab_size=257, special_tokens=["<|endoftext|>"])
    made.save_model("model")
    made.save("model/tokenizer.json")
    tokens = dict.fromkeys(("eos_token", "pad_token"), "<|endoftext|>")
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", **tokens}
    Path("model/tokenizer_config.json").write_text(json.dumps(settings))


def for_transformers():
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "vocab_size": 257}
    counts = {"num_hidden_layers": LAYERS, "num_attention_heads": HEADS}
    tokens = {"bos_token_id": 0, "eos_token_id": 0}
    LlamaForCausalLM(LlamaConfig(**sizes, **counts, **tokens)).save_pretrained("model")
    Path("texts").mkdir()
    lines = (json.dumps({"text": f"{one['instruction']} {one['output']}"}) for one in SAMPLES)
    Path("texts/train.jsonl").write_text("\n".join(lines))


def for_torchtune():
    from safetensors.torch import save_file
    from torchtune.models.qwen2 import qwen2
    from torchtune.models.qwen2._convert_weights import qwen2_tune_to_hf

    # The special tokens of Qwen2 have fixed numbers.
    model = qwen2(151_646, LAYERS, HEADS, HEADS, WIDTH, WIDTH, 512)
    weights = qwen2_tune_to_hf(model.state_dict(), HEADS, HEADS, WIDTH)
    save_file(weights, "model/model.safetensors")
    heads = dict.fromkeys(("num_attention_heads", "num_key_value_heads"), HEADS)
    config = {**heads, "hidden_size": WIDTH, "tie_word_embeddings": False}
    Path("model/config.json").write_text(json.dumps(config))


def for_litgpt():
    from litgpt import GPT, Config
    from litgpt.utils import save_config

    config = Config(
        name="tiny", block_size=512, vocab_size=257, n_layer=LAYERS, n_head=HEADS, n_embd=WIDTH
    )
    torch.save(GPT(config).state_dict(), "model/lit_model.pth")
    save_config(config, Path("model"))


def for_ultralytics():
    from PIL import Image

    for part in ("train", "val"):
        for number in range(16):
            folder = Path("images", part, str(number % 2))
            folder.mkdir(parents=True, exist_ok=True)
            pixels = torch.randint(256, (32, 32, 3), dtype=torch.uint8)
            Image.fromarray(pixels.numpy()).save(folder / f"{number}.png")


def main(program):
    torch.manual_seed(0)
    if program == "ultralytics":
        for_ultralytics()
    elif program != "hydra":
        Path("model").mkdir()
        Path("data/samples.json").write_text(json.dumps(SAMPLES))
        tokenizer()
        {"torchtune": for_torchtune, "litgpt": for_litgpt}.get(program, for_transformers)()


main(sys.argv[1])
