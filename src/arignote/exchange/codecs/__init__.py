"""The number formats that a vector can have on the wire; one file a codec.

PowerSGD is in `exchange/powersgd.py`, since it needs an exchange of its own, with two means.
"""
