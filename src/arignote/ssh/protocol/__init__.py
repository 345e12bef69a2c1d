"""The interfaces between the processes of a run, one for each direction. `rpc/` carries them.

    launcher --- Agent --->  agent                agent.py
    launcher --- Disk ---->  a disk's service     disk.py
    launcher <-- Launcher -- a disk's service     disk.py
    worker ----- Workers --> a disk's service     worker/protocol.py

Each folder with mirrors has its own `Disk` and `Launcher`, which its key tells apart. The services
of the user's folders run in the launcher, so there these are plain calls. An agent also sends
events, which get no answer; see `events.py`.
"""
