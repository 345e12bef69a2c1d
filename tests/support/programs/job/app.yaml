trainer:
  _target_: lightning.Trainer
  max_epochs: 10
  default_root_dir: ${hydra:runtime.output_dir}
