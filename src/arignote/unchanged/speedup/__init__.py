"""What a run gains over one host: `step_timer.py` measures, and `estimate.py` calculates.

With `--out`, `progress.py` records the steps and these measurements.

The workers only send notes, for which nobody waits.
"""
