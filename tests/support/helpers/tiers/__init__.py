"""Implement `make test-release` and `make test-shards`, which run Makefile targets in stages.

durations.py  keeps the seconds of the cases in durations.txt
rotation.py   divides the slow cases into parts of a limited duration
stages.py     lists the stages of both commands
runner.py     runs the stages, and prints their table
"""
