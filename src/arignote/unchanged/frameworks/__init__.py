"""What we do for each framework. One that only uses DDP and torchrun's variables needs nothing.

To add one, write a file here whose `prepare` patches it with `after_import`. `install` in
`ddp/__init__.py` calls that, under our launcher or under a rule. Its private names belong in
`base/internals`. Give each replaced name a reason in `registry.py`, and run scripts/write-patches.

`resuming.py`, `resumed_batch.py` and `output_dir.py` serve the Trainer, and `global_batch.py`
Lightning too. `ddp/lightning_sigterm.py` lies above this folder, because it takes part in the order
of collectives.
"""
