"""A small typed RPC library for calling the methods of an object in another process.

An *interface* is a `Protocol`. The interfaces are in `ssh/protocol/` and `worker/protocol.py`.

    values.py      serializes arguments and results, and decodes them by their annotations
    interfaces.py  makes a stub for the caller, and a server for the object
    calls.py       lets many threads call in both directions over one channel

Workers import the first two modules, so those keep their imports to a minimum.
"""
