"""Tests on the stand-in for CUDA. Only `make test-cuda` switches it on, and collects them."""

import sys

collect_ignore_glob = [] if "cuda_stand_in" in sys.modules else ["*"]
