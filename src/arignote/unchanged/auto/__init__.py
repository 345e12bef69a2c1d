"""The rule auto, which begins as qsgd, and hands over to `trickle` if the steps still wait.

`trial.py` has the votes, and says why they cannot deadlock. `eligibility.py` lists what a plain
step is. `handover.py` then replaces the live reducers. For a later wrapper, `fallback.py` returns
to qsgd.
"""
