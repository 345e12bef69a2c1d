"""The way of a gradient from `backward()` into a flat vector, for every entry point.

graph.py      sees each backward pass before it runs, and tells when the outermost one ends
weighted.py   scales losses that are means over different counts
products.py   delays the matrix products that are the gradients of weights
factors.py    keeps such a gradient as its sufficient factors, for the exchange
passes.py     hands each gradient to the flat vectors, and ends the pass
flat.py       the flat vectors
"""
