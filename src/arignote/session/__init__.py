"""Training sessions, which connect a module to a rule for `attach` or for a DDP script.

A session does not depend on which entry point started it; `entry_point.py` holds the differences.
Around `optimizer.step()`, it records how the script has changed the weights (`optimizer_steps.py`,
`weights.py`), and then lets the engine run the rule (the synchronization strategy). A probe samples
the weights between steps, so that `replaced.py` and `edits.py` can detect replaced weights. The
other checks run at growing intervals (`schedule.py`). `record.py` determines whether the rule ever
ran, and `shares.py` decides which loops get uneven batches.
"""
