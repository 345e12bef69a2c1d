"""Let qsgd take its link to be slow, whatever the steps take. As a program, it then runs a script:

slow_link.py SCRIPT [ARGUMENTS]
"""

import runpy
import sys
from pathlib import Path


def pretend(share=0.9):
    """From now on, every step takes a second, of which `share` waits for the link."""
    from arignote.qsgd.choice import Timing
    from arignote.qsgd.timer import Timer

    agree = getattr(Timer.agree, "original", Timer.agree)

    def agree_on_share(timer, **options):
        agree(timer, **options)
        return Timing(share, 1.0)

    agree_on_share.original = agree
    Timer.agree = agree_on_share


if __name__ == "__main__":
    import torch  # noqa: F401

    pretend()
    del sys.argv[0]
    sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")
