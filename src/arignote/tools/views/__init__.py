"""Plots, HTML reports and a live terminal view, all built from a run's event log."""
