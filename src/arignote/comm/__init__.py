"""Communication between the workers of a run, over MPI, Gloo or shared memory.

`base.py` defines the communicator interface, and `mpi.py` and `gloo.py` implement it. For hosts
that share only one open port, `master_port.py` puts PyTorch's store behind a TCP relay (`relay/`).
`nccl_setup.py` checks NCCL's network settings, and `forwarding.py` then decides whether Gloo
connects directly or through the relay. `notes.py` sends small asynchronous messages, and
`keepalive.py` detects hosts that have gone down.
"""
