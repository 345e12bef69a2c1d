"""The study of two hosts on every link; `links_measure.py` and `links_report.py` are its commands.

plan.py      the tasks, links, learning rates and seeds, and the runs that follow from them
train.py     the training script
turns.py     one host of the curve, on which the methods take turns
launch.py    makes a run on emulated hosts
whole.py     times a whole command over ssh, and finds when it has reached the loss of DDP
choices.py   reads what a rule has chosen from the lines that it prints
figures.py   what is calculated from the raw results
tables.py    the tables, and the goals as met or missed
chart.py     the chart of the curve
"""
