"""The timeout for a single wait in a test. See hangs.py for the timeout of a whole test."""

WAIT_SECONDS = 280.0
"""Seconds after which a wait counts as hung, even on a busy machine.

This is below Arignote's 300 s timeout, so a test cannot mistake that timeout for a normal exit.
"""
