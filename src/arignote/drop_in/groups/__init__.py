"""Create the script's process groups and connect them across hosts.

`process_group.py` joins the run before it creates the first group. If all traffic goes through the
master port, `forwarded_groups.py` substitutes Arignote's backend for NCCL between hosts,
`backend_name.py` makes such a group look like NCCL to the script, and `child_groups.py` handles the
groups of the workers' child processes.
"""
