"""Create a tiny random model and dataset for testing a third-party training script.

It runs in that program's environment, and downloads nothing.
"""

import json
import sys
from pathlib import Path

import torch

SAMPLES = [{"instruction": f"Add 1 to {n}.", "input": "", "output": str(n + 1)} for n in range(48)]
WIDTH, LAYERS, HEADS = 16, 2, 2
END = "<|endoftext|>"
TRANSFORMER = {
    "hidden_size": WIDTH,
    "intermediate_size": WIDTH,
    "vocab_size": 257,
    "num_hidden_layers": LAYERS,
    "num_attention_heads": HEADS,
    "bos_token_id": 0,
    "eos_token_id": 0,
}


def write_texts():
    """Write the text samples and a byte-level tokenizer."""
    from tokenizers import ByteLevelBPETokenizer

    Path("model").mkdir()
    Path("data/samples.json").write_text(json.dumps(SAMPLES))
    made = ByteLevelBPETokenizer()
    made.train_from_iterator([""], vocab_size=257, special_tokens=[END])
    made.save_model("model")
    made.save("model/tokenizer.json")
    tokens = dict.fromkeys(("eos_token", "pad_token"), END)
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", **tokens}
    Path("model/tokenizer_config.json").write_text(json.dumps(settings))


def for_transformers():
    """Write a tiny Llama checkpoint without importing Transformers, which is slow to import."""
    from safetensors.torch import save_file

    weights = {name: torch.randn(257, WIDTH) / 8 for name in ("model.embed_tokens", "lm_head")}
    weights["model.norm"] = torch.ones(WIDTH)
    for layer in range(LAYERS):
        for name in (*(f"self_attn.{part}" for part in "qkvo"), "mlp.gate", "mlp.up", "mlp.down"):
            weights[f"model.layers.{layer}.{name}_proj"] = torch.randn(WIDTH, WIDTH) / 8
        for name in ("input", "post_attention"):
            weights[f"model.layers.{layer}.{name}_layernorm"] = torch.ones(WIDTH)
    named = {f"{name}.weight": weight for name, weight in weights.items()}
    save_file(named, "model/model.safetensors", {"format": "pt"})
    config = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], **TRANSFORMER}
    Path("model/config.json").write_text(json.dumps(config))
    Path("texts").mkdir()
    lines = (json.dumps({"text": f"{row['instruction']} {row['output']}"}) for row in SAMPLES)
    Path("texts/train.jsonl").write_text("\n".join(lines))
    Path("pairs").mkdir()
    pairs = (
        {"prompt": row["instruction"], "chosen": f" {row['output']}", "rejected": " 0"}
        for row in SAMPLES
    )
    Path("pairs/train.jsonl").write_text("\n".join(map(json.dumps, pairs)))


def for_torchtune():
    from safetensors.torch import save_file
    from torchtune.models.qwen2 import qwen2
    from torchtune.models.qwen2._convert_weights import qwen2_tune_to_hf

    special = {0: END, 257: "<|im_start|>", 258: "<|im_end|>"}
    added = [{"id": number, "content": token} for number, token in special.items()]
    Path("model/special.json").write_text(json.dumps({"added_tokens": added}))
    model = qwen2(260, LAYERS, HEADS, HEADS, WIDTH, WIDTH, 512)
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


def for_sentence_transformers():
    from transformers import BertConfig, BertModel

    BertModel(BertConfig(**TRANSFORMER)).save_pretrained("model")


def write_images(folder, count, side):
    """Write images of random noise and return their paths."""
    from PIL import Image

    folder.mkdir(parents=True)
    paths = [folder / f"{number}.png" for number in range(count)]
    for path in paths:
        Image.fromarray(torch.randint(256, (side, side, 3), dtype=torch.uint8).numpy()).save(path)
    return paths


def for_diffusers():
    import diffusers
    from transformers import CLIPTextConfig, CLIPTextModel, CLIPTokenizer

    sizes = {"block_out_channels": [WIDTH], "norm_num_groups": 2, "layers_per_block": 1}
    unet = diffusers.UNet2DConditionModel(
        sample_size=8,
        down_block_types=["CrossAttnDownBlock2D"],
        up_block_types=["UpBlock2D"],
        cross_attention_dim=WIDTH,
        attention_head_dim=HEADS,
        **sizes,
    )
    words = CLIPTokenizer.from_pretrained("model", bos_token=END, model_max_length=16)
    diffusers.StableDiffusionPipeline(
        vae=diffusers.AutoencoderKL(**sizes),
        text_encoder=CLIPTextModel(CLIPTextConfig(**TRANSFORMER)),
        tokenizer=words,
        unet=unet,
        scheduler=diffusers.DDPMScheduler(steps_offset=1, clip_sample=False),
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    ).save_pretrained("pipeline")
    paths = write_images(Path("images"), 48, 8)
    rows = (json.dumps({"file_name": path.name, "text": f"noise {path.stem}"}) for path in paths)
    Path("images/metadata.jsonl").write_text("\n".join(rows))


def for_ultralytics():
    from ultralytics import settings

    # By default, its folders lie in the Git repository around its environment, which is ours.
    settings.update(runs_dir="runs", weights_dir="weights", datasets_dir="datasets")
    for part, count in (("train", 32), ("val", 16)):
        Path("labels", part).mkdir(parents=True)
        for number, path in enumerate(write_images(Path("images", part), count, 64)):
            Path("labels", part, f"{path.stem}.txt").write_text(f"{number % 2} 0.5 0.5 0.6 0.6")


def main(program):
    torch.manual_seed(0)
    if program != "ultralytics":
        write_texts()
    globals().get(f"for_{program}", for_transformers)()


main(sys.argv[1])
