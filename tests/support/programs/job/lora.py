"""Train a Stable Diffusion LoRA with Accelerate, in the style of the diffusers examples.

The frozen weights are 16-bit, and the loss is gathered for every batch. Only the main process saves
and rotates checkpoints and generates images, with no barrier for the other processes.
"""

import shutil
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from datasets import load_dataset
from diffusers import StableDiffusionPipeline
from diffusers.optimization import get_cosine_schedule_with_warmup
from diffusers.training_utils import cast_training_params
from peft import LoraConfig, get_peft_model_state_dict
from torchvision.transforms.functional import to_tensor
from tqdm.auto import tqdm

OUT = Path("out")
accelerator = Accelerator(gradient_accumulation_steps=2, log_with="tensorboard", project_dir=OUT)
device = accelerator.device


def load_pipeline(**parts):
    loaded = StableDiffusionPipeline.from_pretrained("pipeline", torch_dtype=torch.float16, **parts)
    return loaded.to(device)


def encode(rows):
    tokens = base.tokenizer(rows["text"], padding="max_length", return_tensors="pt").input_ids
    return {"pixels": [2 * to_tensor(image) - 1 for image in rows["image"]], "tokens": tokens}


def loss_of(batch):
    clean = base.vae.encode(batch["pixels"].half()).latent_dist.sample()
    noise, times = torch.randn_like(clean), torch.randint(1000, (len(clean),), device=device)
    prompts = base.text_encoder(batch["tokens"]).last_hidden_state
    guess = unet(base.scheduler.add_noise(clean, noise, times), times, prompts).sample
    return (guess.float() - noise.float()).square().mean()


def draw(pipeline, name):
    generator = torch.Generator(device).manual_seed(0)
    with torch.autocast(device.type):
        pictures = pipeline("noise", num_inference_steps=2, generator=generator).images
    pictures[0].save(OUT / f"{name}.png")


def save_and_validate(step):
    for old in sorted(OUT.glob("checkpoint-*"))[:-1]:
        shutil.rmtree(old)
    accelerator.save_state(OUT / f"checkpoint-{step:03}")
    draw(load_pipeline(unet=accelerator.unwrap_model(unet)), f"step-{step}")
    torch.cuda.empty_cache()


set_seed(0)
base = load_pipeline()
for frozen in (base.vae, base.text_encoder, base.unet):
    frozen.requires_grad_(False)
base.unet.add_adapter(LoraConfig(r=4, target_modules=["to_q", "to_k", "to_v", "to_out.0"]))
base.unet.enable_gradient_checkpointing()
cast_training_params(base.unet)
trained = [weight for weight in base.unet.parameters() if weight.requires_grad]
optimizer = torch.optim.AdamW(trained, 1e-3)
with accelerator.main_process_first():
    images = load_dataset("imagefolder", data_dir="images", split="train").with_transform(encode)
loader = torch.utils.data.DataLoader(
    images, shuffle=True, num_workers=1, multiprocessing_context="fork"
)
schedule = get_cosine_schedule_with_warmup(optimizer, 2, len(loader))
unet, optimizer, loader, schedule = accelerator.prepare(base.unet, optimizer, loader, schedule)
accelerator.init_trackers("logs")

unet.train()
for number, batch in enumerate(tqdm(loader, disable=not accelerator.is_local_main_process), 1):
    with accelerator.accumulate(unet):
        loss = loss_of(batch)
        accelerator.log({"loss": accelerator.gather(loss.detach()).mean().item()}, number)
        accelerator.backward(loss)
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    if accelerator.is_main_process and number % 8 == 0:
        save_and_validate(number // 2)

accelerator.wait_for_everyone()
if accelerator.is_main_process:
    adapter = get_peft_model_state_dict(accelerator.unwrap_model(unet.to(torch.float32)))
    StableDiffusionPipeline.save_lora_weights(OUT, adapter)
    final = load_pipeline()
    final.load_lora_weights(OUT, weight_name="pytorch_lora_weights.safetensors")
    draw(final, "final")
accelerator.end_training()
