"""The ssh launcher, which starts and supervises the workers of `arignote run --hosts ...`.

    launcher --- ssh's stdin and stdout ---> agent ---> torchrun ---> wrapper ---> worker
    (run.py)        (channel.py)                       (host/)

1. `hosts.py` logs in to every host, including the local host, and starts an agent there. An agent
   is a helper process that carries out the launcher's requests.
2. `folders.py` uses `files/` to copy the working directory and the paths that `outside/` selects,
   and `sync/` to keep these mirrors (the remote hosts' cached copies) up to date.
3. `routes.py` starts a TLS proxy, the gate (`comm/gate`), on each host. If two gates cannot reach
   each other, it opens an ssh tunnel (`tunnels.py`).
4. `start.py` starts torchrun on each host. In the workers, `worker_entry.py` installs Arignote.
   `attempt.py` supervises the workers, using `output.py`, `marks.py` and `keyboard.py`.
5. After a failure, `cause.py` finds the root cause and `advice.py` suggests a fix. `run.py` may
   then restart the workers.

`protocol/` defines the requests between these processes, and `rpc/` transports them. In this
package, a *connection* leads to an agent, and a *link* is the network between two hosts.

An agent kills all processes that it started when its channel closes or stays silent for too long.
`outages.py` defines the timeouts, and `tags.py` identifies agents that a later run may terminate.

A host without this build of Arignote gets a copy of the local Python environment (`python/`). A
worker can run any command (`worker/`). `disk/privacy.py` decides which files may leave the local
host, and `inputs/` stops a run whose hosts use different files.
"""
