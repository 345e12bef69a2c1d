"""Local file system utilities for file synchronization: scan, watch, filter and stage files.

Nothing in this package communicates with another host.
"""
