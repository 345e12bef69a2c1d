"""Before the workers start, give each host that does not share the working folder a copy of it.

Such a host works in a *mirror*, which is a folder in our cache. `folders.py` leads through a run.
Both sides list their files (`tree.py`), and `copies.py` decides from these lists what to send and
to delete. rsync or tar only carries the bytes. During the run, `ssh/sync/` keeps the copies alike.
"""
