"""A replica is one worker's copy of the model, exposed as flat parameter and gradient vectors.

`gradients/` captures gradients during the backward pass and copies them into the flat vectors.
After the rule (the synchronization strategy) has averaged them, `update/` runs the optimizer.
"""
