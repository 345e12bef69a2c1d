"""From hosts and devices to running processes; knows neither torch nor MPI.

If a worker dies under MPI, `recovery.py` ends the others, and the host's fork server forks new ones
(`forkserver/`). They inherit the states that it keeps in memory. When the workers have ended,
`supervise.py` collects how each one did, and `cause.py` tells the cause from its effects.
"""
