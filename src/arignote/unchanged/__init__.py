"""Unchanged DDP and FSDP scripts."""
