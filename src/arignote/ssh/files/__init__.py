"""Copy the user's files to the remote hosts before the workers start.

A host that does not share the working directory runs in a *mirror*, a copy of the directory in
Arignote's cache. Both sides list their files, `mirror_set.py` and `mirror.py` compute the
differences, and rsync or tar only transfers the data. During the run, `ssh/sync/` keeps the copies
synchronized.

`hub_copies.py` uploads models and datasets from the Hugging Face cache. `run_notes.py` records a
run's mirrors until their files have been copied back.
"""
