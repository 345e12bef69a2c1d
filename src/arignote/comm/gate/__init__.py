"""The *gate*: a process on each host that carries all connections between the hosts over TLS.

    worker --- loopback --- gate ==== TLS 1.3 ==== gate --- loopback --- worker or store

In a run over ssh, PyTorch's stores (`stores.py`) and Gloo (`groups.py`) listen only on loopback,
and ask the gate to forward their connections (`client.py`). The gate (`server.py`) accepts another
host only if that host has the run's key (`tls.py`), and a local process only if it belongs to the
same user (`users.py`). The key exists only in the memory of the launcher, its agents and the gates.

The gate shares its process handling and its copy loop with the relay (`comm/relay`), and likewise
imports only the standard library.
"""
