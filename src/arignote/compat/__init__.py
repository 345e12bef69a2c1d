"""Compatibility with torch.distributed, Horovod, Theano-MPI and earlier Arignote releases.

`torch_backend/` implements a process group on top of `comm/group.py`. In `horovod/`, a background
thread matches the workers' operations by name and runs them on that process group. `attach.py` adds
the deprecated arguments and methods of the first release to `arignote.attach`.
"""
