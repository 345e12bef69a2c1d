"""With this folder on PYTHONPATH, the doctor times a pass that the stand-in can finish in time."""

import sys
from pathlib import Path

exec((Path(__file__).parents[2] / "support/lean/sitecustomize.py").read_text())
if "arignote.tools.doctor.self_test_worker" in sys.orig_argv:
    from arignote.tools.doctor import pass_time

    pass_time.GPU_WEIGHTS = 1 << 12
