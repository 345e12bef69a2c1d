"""Run a program of torch on loopback as if on several hosts: `on_hosts.py a,a,b PROGRAM ...`."""

import os
import platform
import runpy
import sys
from pathlib import Path

hosts = sys.argv[1].split(",")
platform.node = lambda: hosts[int(os.environ["RANK"])]
del sys.argv[:2]
sys.path.insert(0, str(Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
