"""The agent, the helper process that the ssh launcher starts on each host to run torchrun.

This package keeps its imports light, because they delay the start of training.
"""
