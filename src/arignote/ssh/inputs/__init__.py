"""Check that all hosts train on the same files, and stop the run if they do not.

Workers report the unsynchronized paths that they use (see `worker/outside_uses.py`). `comparison`
finds the paths that differ between the hosts, `remedies` chooses what to offer the user, and
`check` decides when to compare. A report never causes anything to be copied.
"""
