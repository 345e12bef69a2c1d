"""The program that `composed.workers` starts with `arignote run`."""

import sys

from composed.attached import serve

serve(sys.argv[1])
