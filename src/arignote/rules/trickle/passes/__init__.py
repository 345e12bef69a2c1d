"""The arithmetic of a step, as one pass over the weights; `base.py` is the contract."""
