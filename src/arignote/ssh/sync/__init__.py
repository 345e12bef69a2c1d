"""While the workers run, keep the copies of the working folder alike, as if there were one disk.

After a barrier, every worker sees what any worker did in the folder before it. Names travel at the
barrier, and large files when they are used. The exception is a path that a host has written: it
keeps its own version until the end, when the first host's wins.

    worker --- socket ---> agent --- ssh ---> launcher <--- pipes --- agent <--- socket --- worker
    (ssh/worker/)       (service.py)          (broker.py)          of the user's folder

    watch.py, disk.py   what has changed on this disk, without a walk through the folder
    changes.py          which version of a path a host shows; it touches no file
    endpoint.py           records this host's changes, and applies those of the others
    placeholders.py     the links that stand for files which have not arrived
    fetching.py         brings their contents, which `serving.py` reads on the other host
    ending.py           at the end, makes the user's folder whole
    stale.py            finds the files that a worker has read after they were replaced
    absolute_writes.py       what a worker writes under the first host's path
    journal.py          lets a new agent go on after a lost connection
"""
