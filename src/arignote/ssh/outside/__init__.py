"""Make paths outside the working directory available on the remote hosts.

`named_paths.py` finds the paths in arguments and symlinks. `choice.py` decides whether a host uses
its existing files (`own_paths.py`) or gets a cached copy, called a mirror (`mirrors.py`,
`new_paths.py`). `remarks.py` reports missing or different paths, and `host_paths.py` rewrites
paths.
"""
