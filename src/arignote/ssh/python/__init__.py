"""The Python of another host: its own if that has this Arignote, and otherwise a copy of ours.

A copy has the files that are installed here, at their own paths below a folder in the host's cache.
It is named after a digest of their listing and never changes, so any number of runs can use it.

1. `contents.py` lists the files, and `installed.py` tells it what Python can import here.
2. If the host has no copy of that name, `bundle.py` adds what the files need at another path.
3. `compatibility.py` asks the host's `sh` whether they can run there.
4. `upload.py` sends a bare interpreter with tar, in which `receiver.py` takes the rest.
   `forecast.py` says how long that takes, and whether to compress it.

`choice.py` leads through these steps, and `differences.py` says what a host's own Python lacks.
With either Python, `triton_module.py` lets Triton work on a host without a C compiler.
"""
