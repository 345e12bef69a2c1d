"""The script's process groups. `process_group.py` joins the run before it creates the first one.

If the hosts meet through one port, `forwarded_groups.py` gives our backend to the groups that would
use NCCL between hosts, and `child_groups.py` serves the workers' children.
"""
