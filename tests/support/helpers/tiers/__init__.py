"""`make test-all` and `make test-release`, which run other targets of the Makefile in stages.

rotation.py   chooses the slow cases of `make test-all`
durations.py  keeps the seconds of the cases in durations.txt
stages.py     lists the stages of both commands, and divides the slow tests into shards
stamps.py     says whether a shard has passed on today's files
runner.py     runs the stages, and prints their table
"""
