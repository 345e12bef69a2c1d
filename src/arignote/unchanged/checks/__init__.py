"""Notice when a rule cannot do what a script means, and say so.

If the workers' weights differ, so can the decisions of their scripts: `desync.py` names a worker
that has left its loop, and `skips.py` makes up for a skipped step. `weight_check.py` compares
weights that should be equal. `payloads.py` tells `volume.py` and `sharded_optimizers.py` what the
script's own collectives carry. `unused.py` notices workers that train alone.
"""
