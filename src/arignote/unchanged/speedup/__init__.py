"""What a run gains over one host: `step_timer.py` measures, and `estimate.py` calculates.

The workers only send notes, for which nobody waits.
"""
