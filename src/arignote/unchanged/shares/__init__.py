"""`--shares` for a DDP script, which gives a slower worker a smaller part of each batch.

Each worker finds the samples of the whole step (`samplers.py`), and loads its part (`loaders.py`).
It then weights its step (`shares.py`), or under qsgd its gradients (`weighted_gradients.py`).
`sizes.py` refuses a collective whose size follows the batch.
"""
