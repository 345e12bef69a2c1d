"""Code shared by the ssh launcher (`ssh/`) and the MPI and Slurm launcher (`launch/`).

`hostfile.py` parses the hosts that the user specified, and `hosts.py` reads a scheduler's
allocation. `placement.py` and `slots.py` assign workers to hosts. `torchrun.py` and
`script_rule.py` validate the options of `arignote run`, and `variables.py` selects the environment
variables to forward. `recording.py` manages a script's run directory, and `rule_effect.py` and
`gpu_advice.py` produce warnings and hints at the end of a run.
"""
