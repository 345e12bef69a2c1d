"""One worker's copy of a model, as flat vectors.

A gradient leaves backward through `gradients/`: `graph.py` sees the pass, `passes.py` hands each
gradient on, and `flat.py` puts it into a flat vector, unless `factors.py` keeps its sufficient
factors. After the rule has averaged it, `update/` runs the optimizer.
"""
