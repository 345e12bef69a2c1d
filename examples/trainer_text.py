"""A standard Hugging Face Trainer script with no Arignote code, used in the recipes.

It trains a small GPT on the bytes of a text file, so it downloads nothing. It takes `--text FILE`,
and every option of `TrainingArguments`.
"""

from dataclasses import dataclass
from pathlib import Path

import torch
import transformers


@dataclass
class Data:
    """Command-line options for the training data."""

    text: str = "input.txt"


parser = transformers.HfArgumentParser([Data, transformers.TrainingArguments])
parser.set_defaults(
    output_dir="out",
    max_steps=60,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4,
    learning_rate=0.002,
    logging_steps=30,
    save_steps=20,
    disable_tqdm=True,
    use_cpu=not torch.cuda.is_available(),
)
data, arguments = parser.parse_args_into_dataclasses()

rows = torch.tensor(list(Path(data.text).read_bytes())).unfold(0, 64, 64)
samples = [{"input_ids": row, "labels": row} for row in rows]

transformers.set_seed(arguments.seed)
sizes = {"vocab_size": 256, "n_positions": 64, "n_embd": 192, "n_layer": 3, "n_head": 4}
config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
model = transformers.GPT2LMHeadModel(config)

trainer = transformers.Trainer(model, arguments, train_dataset=samples)
trainer.train(arguments.resume_from_checkpoint)
trainer.save_model()
