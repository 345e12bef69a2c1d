"""Uneven batch sizes (`--shares`) for DDP scripts, so that slower workers get fewer samples.

Each worker computes the indices of the global batch (`samplers.py`) and loads its part
(`loaders.py`). It then weights its step (`shares.py`), or under qsgd its gradients
(`weighted_gradients.py`). `sizes.py` rejects collectives whose size depends on the batch size.
"""
