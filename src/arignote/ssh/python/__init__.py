"""Find a suitable Python environment on each remote host, or copy the local environment there.

A host's own environment is used if it has the same build of Arignote. A copy contains the locally
installed files at their absolute paths, below a directory in the host's cache. It is named after a
hash of the file listing and never changes, so any number of runs can share it.

1. `contents.py` lists the files, using `installed.py` to find what Python can import locally.
2. If the host has no copy with that name, `bundle.py` makes the files relocatable.
3. `compatibility.py` uses the output of shell commands to check that they can run on the host.
4. `upload.py` sends a minimal interpreter with tar, which runs `receiver.py` to get the rest.
   `forecast.py` estimates the upload time and decides whether to compress.

`choice.py` drives these steps, and `differences.py` reports how a host's own packages differ.
With either Python, `triton_module.py` lets Triton work on a host without a C compiler.
"""
