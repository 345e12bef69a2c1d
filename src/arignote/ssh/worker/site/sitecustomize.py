"""Python runs this file at a worker's start, because the agent has put it on PYTHONPATH."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec


def _start() -> None:
    here = os.path.dirname(__file__)
    sys.path[:] = [folder for folder in sys.path if folder != here]
    # We have hidden the user's own file of this name.
    if (spec := PathFinder.find_spec("sitecustomize")) is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        finally:
            _install()
    else:
        _install()


def _install() -> None:
    try:
        from arignote.ssh.worker import install
    except ImportError:
        return  # A worker has started the Python of another environment.
    install(has_torch=False)


_start()
