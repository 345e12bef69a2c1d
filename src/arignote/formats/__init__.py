"""Stored formats, and how the older ones are read."""
