"""What we do for each framework. One that only uses DDP and torchrun's variables needs nothing.

To add one, write a file here whose `prepare` waits for its import, and call that from `install` in
`ddp/__init__.py`. Its private names belong in `base/internals`, and each replaced name gets a
reason in `base/internals/registry.py`. `resuming.py` and `output_dir.py` serve the Trainer.
"""
