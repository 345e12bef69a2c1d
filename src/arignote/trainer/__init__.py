"""The training loop of `arignote train`, with its data loading, validation and checkpointing.

The trainer is not built on `arignote.attach`, because `attach` guarantees an averaged `.grad` after
backward, which rules out the faster updates. It also supports models that are not PyTorch modules.
"""
