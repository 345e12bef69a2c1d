"""A benchmark of two-host training at different network bandwidths.

`links_measure.py` runs it, and `links_report.py` reports the results. "The curve" is the throughput
of each method as a function of the communication-to-computation ratio (R).

plan.py      defines the tasks, bandwidths, learning rates and seeds, and lists the runs
train.py     is the training script
turns.py     times the methods in interleaved rounds on one host of the curve
launch.py    launches a run on emulated hosts
whole.py     times an end-to-end run over ssh, and finds when it reaches DDP's loss
choices.py   parses the settings that a rule chose from its log messages
figures.py   calculates statistics from the raw results
tables.py    formats the tables, and reports which goals were met
chart.py     plots the curve
"""
