"""The user's folder is the disk, and each other host has a cache of it, its mirror.

    worker --- socket ---> agent --- ssh ---> launcher <--- socket --- worker
    (ssh/worker/)        a mirror         the user's folder

Both ends run a `service.py` on an `endpoint.py`. One cycle moves every change, in either direction:

    scan      scanner.py finds what differs, by inotify; endpoint.py records the closed files
    decide    reconcile.py has the invariant and the rules; broker.py applies them in one order
    stage     flow.py carries the bytes that contents.py reads, out of sight
    rename    transition.py puts whole files into place, unless the path has changed meanwhile

The working folder has one cycle, and so has each outside folder that we copy (`session_set.py`,
`router.py`). There the launcher only sees and accepts the named paths (`worker/scope.py`).

The cycle runs all the time, and barriers only wait for it (`waits.py`). `session.py` sets it
up: for the workers, and before them for what a killed run has left. `final_merge.py` ends it.

A *disk* is the user's folder or a mirror, and has a number; hosts that share a folder share a disk.
A *version* is a closed file, symlink or folder, and the *head* is the version that all disks should
have at a path. A version that is not the head goes *aside*, into `.arignote/aside`.

A mirror is only a cache, so its deletions are examined first (`deletions.py`). The user's other
work must not hold up the run (`unknown.py`).

Open files are the exception. `logs.py` appends new lines in place, and a barrier takes snapshots of
mappings and of texts that end with a whole line.
"""
