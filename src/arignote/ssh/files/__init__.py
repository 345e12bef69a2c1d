"""Before the workers start, give each host that does not share the working folder a copy of it.

Such a host works in a *mirror*, which is a folder in our cache. `folders.py` leads through a run.
Both sides list their files (`tree.py`), and `copies.py` decides from these lists what to send and
to delete. rsync or tar only carries the bytes. During the run, `ssh/sync/` keeps the copies alike.

`outside.py` gives the same to the paths outside that folder which arguments (`named.py`) and links
name, and `hub_copies.py` sends models and data sets from the Hugging Face cache.
"""
