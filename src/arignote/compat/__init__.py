"""The interfaces of others (torch.distributed, Horovod, Theano-MPI), and our own old names.

`torch_backend/` is a process group that sends through `comm/group.py`. In `horovod/`, a thread
matches the workers' operations by name, and runs them through that group. `attach.py` adds the
arguments and methods of the first release to `arignote.attach`.
"""
