"""Notice when a rule cannot do what a script means, and say so.

`stalls.py` says who waits for whom, under every rule. If the workers' weights differ, so can the
decisions of their scripts: from the notes of `journal.py`, `desync.py` stops a run that cannot go
on, and `skips.py` makes up for a skipped step. `weight_check.py` compares weights that should be
equal, and `same_batches.py` batches that should differ. `payloads.py` tells `volume.py` and
`sharded_optimizers.py` what the script's own collectives carry. `unused.py` notices workers that
train alone, and `own_exchange.py` those that average their gradients themselves.
"""
