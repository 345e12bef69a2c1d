"""The benchmark behind `benchmarks/gpu.py`, in which two emulated hosts share one GPU.

plan.py      the jobs, and the file of their results
launch.py    runs a job on emulated hosts
corpus.py    the text for the jobs that compare the loss
tables.py    the tables that `report` prints
project/     the training scripts, which every job gets as its working directory
"""
