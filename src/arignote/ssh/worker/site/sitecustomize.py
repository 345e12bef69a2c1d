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


class _StoreWatch:
    """An import hook that stops a worker that joins the run although its torch has not loaded us.

    Such a worker cannot use the gate (`comm/gate`), and would wait for the other hosts in vain.
    """

    def __init__(self, problem: str) -> None:
        self._problem = problem

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        if name != "torch.distributed.rendezvous":
            return
        store = sys.modules["torch.distributed"].TCPStore
        original, master_port = store.__init__, os.environ.get("MASTER_PORT")

        def construct(*arguments: object, **options: object) -> None:
            if str(options.get("port", arguments[2] if arguments[2:] else "")) == master_port:
                sys.stderr.write(
                    "arignote: error: this worker cannot connect to the other hosts, because "
                    f"{self._problem}. On a network that you trust, you can instead run "
                    "`ARIGNOTE_CONNECT=direct arignote run ...`, which encrypts nothing.\n"
                )
                raise SystemExit(2)
            original(*arguments, **options)

        store.__init__ = construct


def _watch_stores(problem: str) -> None:
    if "ARIGNOTE_GATE" in os.environ and os.environ.get("GROUP_WORLD_SIZE", "1") != "1":
        sys.meta_path.insert(0, _StoreWatch(problem))


def _install() -> None:
    try:
        from arignote.ssh.worker import install
    except ImportError:
        # The worker's command has started a Python environment that does not have Arignote.
        if "ARIGNOTE_PLACE" in os.environ and os.environ.get("LOCAL_RANK", "0") == "0":
            sys.meta_path.insert(0, _TorchrunWatch())
        _watch_stores(f"Arignote is not installed in {sys.prefix}. Install it in that environment")
        return
    if os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") != "1":
        _watch_stores("TORCH_DEVICE_BACKEND_AUTOLOAD keeps torch from loading Arignote. Unset it")
    install()


_start()
