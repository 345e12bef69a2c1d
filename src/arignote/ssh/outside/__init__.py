"""The paths outside the working folder that a run shares.

`named_paths.py` finds those that arguments and links name, and `choice.py` chooses: a host uses its
own (`own_paths.py`), or gets mirrors (`mirrors.py`, `new_paths.py`). `remarks.py` says what a host
lacks, and `host_paths.py` rewrites the paths for it.
"""
