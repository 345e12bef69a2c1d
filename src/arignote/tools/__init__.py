"""Implementations of the commands that benchmark, diagnose, visualize and export training runs."""
