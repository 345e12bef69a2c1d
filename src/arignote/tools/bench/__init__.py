"""Implement `arignote bench`, which benchmarks all-reduce, training steps and data loading."""
