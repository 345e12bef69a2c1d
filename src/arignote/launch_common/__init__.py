"""What both launchers need: that of `ssh/`, and that of `launch/` for MPI and Slurm.

`hostfile.py` parses the hosts that the user has named, and `hosts.py` finds those of a scheduler.
`placement.py` and `slots.py` give them their workers. `torchrun.py` and `script_rule.py` check the
options of `arignote run`, and `variables.py` chooses what other hosts get of the environment.
`recording.py` keeps a script's run folder, and `rule_effect.py` and `gpu_advice.py` judge its end.
"""
