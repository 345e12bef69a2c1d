"""Run the command-line interface with `python -m arignote`."""

from arignote.cli import main

main()
