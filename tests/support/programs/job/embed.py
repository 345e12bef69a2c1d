"""Train a sentence embedding model on one GPU and save it to a timestamped directory."""

import time

import sentence_transformers as st
from datasets import load_dataset
from sentence_transformers.sentence_transformer import evaluation, losses

model = st.SentenceTransformer("model")
pairs = load_dataset("json", data_files="data/samples.json", split="train").remove_columns("input")
evaluator = evaluation.TranslationEvaluator(list(pairs["instruction"]), list(pairs["output"]))
evaluator(model)
options = st.SentenceTransformerTrainingArguments(
    output_dir=f"out/pairs-{time.strftime('%Y-%m-%d_%H-%M-%S')}",
    num_train_epochs=1,
    per_device_train_batch_size=2,
    learning_rate=1e-3,
    fp16=True,
    batch_sampler="no_duplicates",
    eval_strategy="steps",
    eval_steps=6,
    save_steps=6,
    save_total_limit=2,
    load_best_model_at_end=True,
)
trainer = st.SentenceTransformerTrainer(
    model,
    options,
    train_dataset=pairs,
    eval_dataset=pairs.select(range(16)),
    loss=losses.MultipleNegativesRankingLoss(model),
    evaluator=evaluator,
)
trainer.train()
evaluator(model)
model.save_pretrained("out/final")
