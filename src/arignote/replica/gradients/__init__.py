"""Capture gradients during `backward()` and collect them in flat vectors for communication.

graph.py      intercepts each backward pass, and detects when the outermost one ends
weighted.py   reweights losses that average over different numbers of items
products.py   delays the matrix products that compute weight gradients
factors.py    keeps such a gradient as its sufficient factors, for the exchange
passes.py     hooks that copy each gradient to the flat vectors and finish the backward pass
flat.py       the flat vectors
"""
