"""The workers of a run and how they reach one another; the only place that knows MPI and gloo.

Through one port, `master_port.py` puts torch's store behind the relay (`relay/`). `nccl_setup.py`
examines NCCL, and `forwarding.py` then chooses the way, and leads gloo's connections there.
The sender of a note never waits (`notes.py`), and `keepalive.py` names a host that has vanished.
"""
