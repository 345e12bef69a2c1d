"""The limit of a single wait in a test. hangs.py limits the test as a whole."""

WAIT_SECONDS = 280.0
"""A wait for a thread or a condition has hung after this time, even on a busy machine.

A run gives up by itself after 300 s, and that must not pass for the end that a test awaits.
"""
