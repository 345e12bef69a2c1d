"""The launcher for MPI and Slurm: from hosts and devices to running processes.

It imports neither torch nor MPI. `launch_common/` has what it shares with the launcher over ssh.

`hostcheck.py` asks the hosts for their `host_facts.py`, through `remote_shell.py`. `command.py`
builds the command, and `supervise.py` runs it, with `connecting.py`, `output.py`, `keyboard.py` and
`family.py`.

If a worker dies under MPI, `recovery.py` ends the others, and the host's fork server forks new ones
(`forkserver/`). They inherit the states that it keeps in memory. When the workers have ended,
`supervise.py` collects how each one did, and `cause.py` tells the cause from its effects.
"""
