"""Carry the connections between the hosts through the master port.

    worker --- forwarder ---- the link ----> relay <--- forwarder --- worker
                                               |
    torchrun ---------------- the link ---->   +------> torch's store

The relay (`server.py`) holds the master port. It passes the store's clients on, and joins two
connections that give it the same name. A worker's forwarder (`forwarder.py`) has the loopback ends
of gloo's connections to remote workers. All connections lead to the relay, so NAT does no harm.

Both are processes of their own (`child.py`). So they need no share of a worker's GIL, and can
deliver its last bytes after its end. They know nothing of torch, and import only Python's own
modules. The relay can refuse connections by their address, but nothing here encrypts.
"""
