"""Install Arignote's worker patches at Python startup. This file is put on PYTHONPATH."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec


def _start() -> None:
    here = os.path.dirname(__file__)
    sys.path[:] = [folder for folder in sys.path if folder != here]
    # This file shadows any other `sitecustomize` module, so run that module too.
    if (spec := PathFinder.find_spec("sitecustomize")) is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        finally:
            _install()
    else:
        _install()


class _TorchrunWatch:
    """An import hook that warns if torchrun starts in an environment without Arignote."""

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        if name == "torch.distributed.run":
            sys.stderr.write(
                "arignote: each host will train on its own, because the torchrun in your command "
                f"runs in the environment {sys.prefix}, where Arignote is not installed. Install "
                "Arignote in that environment.\n"
            )


def _install() -> None:
    try:
        from arignote.ssh.worker import install
    except ImportError:
        # The worker's command has started a Python environment that does not have Arignote.
        if "ARIGNOTE_PLACE" in os.environ and os.environ.get("LOCAL_RANK", "0") == "0":
            sys.meta_path.insert(0, _TorchrunWatch())
        return
    install()


_start()
