"""With this folder on PYTHONPATH, workers have simulated GPUs; their launcher imports no torch."""

import sys
from pathlib import Path

TESTS = Path(__file__).parents[2]
MODULES = {
    "arignote.trainer.worker",
    "arignote.launch.forkserver.server",
    "arignote.tools.doctor.ddp_script",
    "arignote.tools.doctor.probe",
    "arignote.tools.doctor.self_test_worker",
}

exec((TESTS / "support/lean" / "sitecustomize.py").read_text())
if MODULES & set(sys.orig_argv) or any(word.endswith(".py") for word in sys.orig_argv[1:2]):
    sys.path.append(str(TESTS / "support/helpers"))
    import simulated_gpu

    simulated_gpu.install()
