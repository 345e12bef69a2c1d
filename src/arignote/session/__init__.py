"""What `attach` and DDP scripts share: one module that the workers train together.

A session does not ask who has started it. What differs is in `entry_point.py`.

Around `optimizer.step()`, it notes what the script has done to the weights (`optimizer_steps.py`,
`weights.py`), and then lets the engine run the rule. A probe samples the weights after each step
and before the next, and `replaced.py` and `edits.py` tell a replacement from a part of the step.
The other checks share a schedule that thins out (`schedule.py`). `record.py` says at the end
whether the rule has run, and `shares.py` decides which loops get unequal batches.
"""
