"""Numba, Triton and PyTorch implementations of `trickle`'s per-step pass over the weights."""
