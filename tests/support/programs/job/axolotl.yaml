base_model: model
datasets:
  - path: data/samples.json
    type: alpaca
dataset_num_proc: 1
output_dir: out
adapter: lora
lora_r: 4
lora_alpha: 8
lora_target_linear: true
sequence_len: 256
micro_batch_size: 1
gradient_accumulation_steps: 2
max_steps: 8
optimizer: adamw_torch_fused
learning_rate: 1.0e-3
bf16: auto
gradient_checkpointing: true
