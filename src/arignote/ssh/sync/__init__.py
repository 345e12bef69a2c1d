"""Synchronize files between a local directory and its cached copies (mirrors) on remote hosts.

    worker --- socket ---> agent --- ssh ---> launcher <--- socket --- worker
    (ssh/worker/)        a mirror         the local directory

Both ends run a `service.py` on an `endpoint.py`. Every change goes through the same sync cycle:

    scan      scanner.py detects changes with inotify; endpoint.py records the closed files
    decide    reconcile.py defines how conflicts are resolved; broker.py orders the changes
    stage     contents.py reads the data; flow.py transfers it to a staging directory
    rename    transition.py moves complete files into place, unless the path has changed since

The working directory and each copied outside directory have a separate cycle (`session_set.py`,
`router.py`). In an outside directory, only the user's paths are synced (`worker/scope.py`).

The cycle runs continuously, and barriers only wait for it (`waits.py`). `session.py` sets it up,
both for the workers and to recover a killed run's files. `final_merge.py` ends it.

A *disk* is the local directory or a mirror, identified by a number. Several hosts may share a disk.
A *version* is a closed file, symlink or directory. The *head* is the version that all disks should
have at a path. A version that is not the head is backed up to `.arignote/aside`.

A mirror is only a cache, so its deletions are checked before they are applied (`deletions.py`).
Files that unrelated local programs write must not stall the run (`non_worker_files.py`).

Open files are the exception. `logs.py` appends new lines in place, and a barrier takes snapshots of
memory-mapped files and of text files that end with a complete line.
"""
