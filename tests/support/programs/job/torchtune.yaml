output_dir: out
tokenizer:
  _component_: torchtune.models.qwen2.qwen2_tokenizer
  path: model/vocab.json
  merges_file: model/merges.txt
  special_tokens_path: model/special.json
dataset:
  _component_: torchtune.datasets.alpaca_dataset
  source: json
  data_files: data/samples.json
model:
  _component_: torchtune.models.qwen2.qwen2
  vocab_size: 260
  num_layers: 2
  num_heads: 2
  num_kv_heads: 2
  embed_dim: 16
  intermediate_dim: 16
  max_seq_len: 512
checkpointer:
  _component_: torchtune.training.FullModelHFCheckpointer
  checkpoint_dir: model
  checkpoint_files: [model.safetensors]
  output_dir: ${output_dir}
  model_type: QWEN2
optimizer:
  _component_: torch.optim.AdamW
  lr: 1.0e-3
  fused: true
loss:
  _component_: torchtune.modules.loss.CEWithChunkedOutputLoss
metric_logger:
  _component_: torchtune.training.metric_logging.StdoutLogger
resume_from_checkpoint: false
seed: 0
shuffle: true
batch_size: 1
epochs: 1
max_steps_per_epoch: 8
gradient_accumulation_steps: 1
device: cuda
dtype: bf16
log_peak_memory_stats: true
