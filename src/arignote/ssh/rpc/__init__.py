"""Call the methods of an object in another process, with their types.

An *interface* is a `Protocol`; `ssh/protocol/` and `worker/protocol.py` have them all.

    values.py      turns arguments and results into bytes, and back by their annotations
    interfaces.py  makes a stub for the caller, and a server for the object
    calls.py       lets many threads call in both directions over one channel

Workers import the first two files, so those import little.
"""
