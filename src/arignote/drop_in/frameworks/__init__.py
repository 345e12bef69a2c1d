"""Integrations with training frameworks such as Accelerate, Lightning and the Trainer.

A framework that only uses DDP and torchrun's environment variables needs no integration. To add
one, write a module here whose `prepare` patches the framework with `after_import`, and call it from
`install` in `ddp/__init__.py`. Uses of private names belong in `base/internals`. Give each patched
name a reason in `registry.py`, and run scripts/write-patches. Exchange values between the workers
with `json_collectives.py`, never with torch's object collectives, which use pickle.

`resuming.py`, `resumed_batch.py` and `output_dir.py` support the Trainer, and `global_batch.py`
also supports Lightning. `ddp/lightning_sigterm.py` is outside this package because it takes part in
the ordering of collectives.
"""
