"""The launcher of `arignote run --hosts localhost,b --rule auto train.py`, which uses ssh.

    launcher --- ssh's stdin and stdout ---> agent ---> torchrun ---> wrapper ---> worker
    (run.py)        (channel.py)                       (host/)

1. `hosts.py` logs in, and starts one agent on each host, also on the launcher's own.
2. `folders.py` lets `files/` copy the working folder and the paths that `outside/` chooses, and
   `sync/` keep the copies alike.
3. `tunnels.py` finds out whether the workers connect directly, and otherwise opens ssh tunnels.
4. `start.py` starts torchrun on each host. In the workers, `arignote.unchanged` takes over.
   `attempt.py` supervises them, with `output.py`, `marks.py` and `keyboard.py`.
5. After a failure, `cause.py` finds the first cause, and `advice.py` what a host has lacked.
   `run.py` may start the workers again.

`protocol/` lists all requests between these processes, and `rpc/` carries them. In this package, a
*connection* leads to an agent, and a *link* is the network between two hosts.

An agent ends everything that it has started when its channel closes, or has been silent for too
long. `outages.py` says how long that is, and `tags.py` which agents a later run may end.

A host without this Arignote gets a copy of the launcher's environment (`python/`). A worker may be
any command (`worker/`). `disk/privacy.py` decides what may leave the user's host, and
`differences.py` names what a worker lacks on another.
"""
