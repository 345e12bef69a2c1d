"""The launcher that starts, monitors and restarts workers with MPI or Slurm.

It imports neither torch nor MPI. Code shared with the ssh launcher is in `launch_common/`.

`hostcheck.py` collects information about each host (`host_facts.py`) through `remote_shell.py`.
`command.py` builds the launch command, and `supervise.py` runs it, using `connecting.py`,
`output.py`, `keyboard.py` and `family.py`.

If a worker dies, the others are terminated and `recovery.py` starts new workers. These are forked
by each host's fork server (`forkserver/`) and inherit the snapshots that it keeps in memory. Once
the workers have exited, `cause.py` determines the root cause of the failure.
"""
