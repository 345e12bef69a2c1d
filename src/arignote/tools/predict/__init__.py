"""Implement `arignote predict`, which estimates step times on a cluster from local measurements."""
