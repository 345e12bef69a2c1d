"""Synchronization rules, which decide when workers communicate and how they merge the results.

Each rule has its own module or subpackage, and works with local tensors and a communicator.
`base.py` defines the interface, and other packages reach its private hooks only through
`driver.py`. The rules `qsgd` and `auto` do not use the engine and are defined in `drop_in/`.
"""
