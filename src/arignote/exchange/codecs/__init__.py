"""Codecs that compress vectors for sending between workers, one codec per module.

PowerSGD is in `exchange/powersgd.py`, because it needs its own `Exchange` with two all-reduces.
"""
