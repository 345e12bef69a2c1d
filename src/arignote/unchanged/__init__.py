"""What a worker does for a script that uses DDP or FSDP, and never names Arignote.

`arignote run --hosts localhost,b --rule auto train.py` passes through these files in each worker:

1. `import torch` calls `register` in `worker_entry.py`, which installs `ddp/`, `fsdp/` and `zero/`.
2. `init_process_group` joins the run (`groups/process_group.py`).
3. DDP's constructor gets the hook of qsgd (`ddp/with_qsgd.py`, or `fsdp/with_qsgd.py`).
4. Each backward pass rounds the gradients, and sums them over the hosts (`ddp/hook.py`).
5. If the first steps still wait for the link, `auto/trial.py` hands the model over.
6. From then on, a session runs each step through the engine and `rules/trickle/step.py`.

Beside that, `tracking/` sees the script's optimizers and collectives, `checks/` notices what a rule
cannot do, and `speedup/` estimates the gain. `frameworks/` serves the Trainer and others,
and `zero/` serves DeepSpeed.

The launcher imports `qsgd/options.py`, so this file imports nothing.
"""
