"""Estimate and report the speedup of a multi-node run compared with a single host.

`step_timer.py` measures the steps, and `estimate.py` calculates the speedup. With `--out`,
`progress.py` records the steps and the measurements. No worker blocks on the messages involved.
`passes.py` counts the synchronizing backward passes of a step, and `traffic.py` the bytes of the
script's own collectives. `pauses.py` counts the time that `auto` needs to switch.
`simple_summary.py` covers the runs without `qsgd` or `trickle`.
"""
