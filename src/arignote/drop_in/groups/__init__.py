"""Create the script's process groups and connect them across hosts.

`process_group.py` joins the run before it creates the first group. If all traffic goes through the
gate or the relay, `forwarded_groups.py` substitutes Arignote's backend for NCCL between hosts.
Under an MPI launcher, `mpi_groups.py` substitutes it for any backend. `backend_name.py` makes such
groups look like the ones that the script asked for, and `child_groups.py` handles the groups of the
workers' child processes.
"""
