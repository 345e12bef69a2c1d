"""Worker-side support for running unmodified DDP, FSDP and DeepSpeed training scripts.

`arignote run --hosts localhost,b --rule auto train.py` goes through these files in each worker:

1. `import torch` calls `register` in `worker_entry.py`, which installs `ddp/`, `fsdp/` and `zero/`.
2. `init_process_group` joins the run (`groups/process_group.py`).
3. DDP's constructor installs qsgd's hook (`ddp/with_qsgd.py`, or `fsdp/with_qsgd.py`).
4. Each backward pass quantizes the gradients and sums them across the hosts (`ddp/hook.py`).
5. If the network is still the bottleneck, `auto/trial.py` switches the model to `trickle`.
6. From then on, a session runs each step through the engine and `rules/trickle/step.py`.

In addition, `tracking/` observes the script's optimizers and collectives, `checks/` detects what a
rule cannot handle, and `speedup/` estimates the speedup. `frameworks/` supports the Hugging Face
Trainer and other frameworks, and `zero/` supports DeepSpeed.

The launcher imports `qsgd/options.py`, so this file imports nothing.
"""
