trainer:
  _target_: lightning.Trainer
  accelerator: gpu
  devices: 1
  precision: 16-mixed
  max_epochs: 10
  default_root_dir: ${hydra:runtime.output_dir}
