"""Runtime checks for scripts that hang or train incorrectly under a synchronization rule.

`stalls.py` reports long waits under every rule. If the workers' weights differ, their scripts can
make different decisions. Using the progress updates of `journal.py`, `desync.py` stops a run that
would deadlock, and `skips.py` makes up for a skipped step. `weight_check.py` compares weights that
should be equal, and `same_batches.py` compares batches that should differ. `same_optimizers.py`
stops a run whose optimizers differ, as `optimizer_settings.py` defines it. `payloads.py` extracts
the tensors of the script's collectives for `volume.py` and `sharded_optimizers.py`.
`unused_rule.py` detects workers that train separately, and `own_exchange.py` detects manual
gradient averaging.
"""
