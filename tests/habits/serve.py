"""The program that `composed.workers` starts with `arignote run`."""

import sys
from importlib import import_module

if __name__ == "__main__":
    import_module(f"composed.{sys.argv[1]}").serve(sys.argv[2])
