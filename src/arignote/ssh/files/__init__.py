"""The working folder on hosts that do not share it.

Such a host works in a mirror, which is a folder of ours. Both sides list their files, and we decide
from these lists what to send, delete and bring back. rsync or tar only carries the bytes.
"""
