"""Before the workers start, give each host that does not share the working folder a copy of it.

Such a host works in a *mirror*, which is a folder in our cache. Both sides list their files, and
`mirror_set.py` and `mirror.py` find what differs. rsync or tar only carries the bytes. From then
on, `ssh/sync/` keeps the copies alike.

`hub_copies.py` sends models and data sets from the Hugging Face cache. `run_notes.py` remembers a
run's mirrors until their files have come back.
"""
