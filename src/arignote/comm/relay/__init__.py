"""A TCP relay that carries all connections between hosts through the single master port.

    worker --- forwarder ---- network -----> relay <--- forwarder --- worker
                                               |
    torchrun ---------------- network ----->   +------> torch's store

The relay (`server.py`) listens on the master port. It proxies the store's clients to the store, and
joins any two connections that present the same name. Each worker's forwarder (`forwarder.py`) holds
the loopback ends of Gloo's connections to remote workers. All connections are opened toward the
relay, so they also work from behind NAT.

The relay and the forwarders are separate processes (`child.py`), so they do not compete for a
worker's GIL and can deliver its last bytes after it exits. They import only the standard library.
The relay serves users who start torchrun themselves. It neither authenticates nor encrypts.
"""
