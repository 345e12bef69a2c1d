"""The interfaces between the processes of a run, one for each direction. `rpc/` carries them.

    launcher --- Agent --->  agent                agent.py; its part `disk` is a `Disk`
    launcher --- Disk ---->  a disk's service     disk.py
    launcher <-- Launcher -- a disk's service     disk.py
    worker ----- Workers --> a disk's service     worker/protocol.py

The service of the user's folder runs in the launcher, so there these are plain calls. An agent also
sends events, which get no answer; see `Channel.tell`.
"""
