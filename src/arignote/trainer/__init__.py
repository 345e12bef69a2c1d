"""The loop, its schedule, and the replica for loops that users already have.

The trainer is no loop over `attach`. That promises the averaged `.grad` after backward, which rules
out the faster updates. The trainer also serves models that are no PyTorch modules.
"""
