"""The lines about the training that `arignote run` prints for an unchanged script.

They stand together, in the order of a run, so that they can be read as one text. A line begins with
what it means to the user. The reason or the advice follows, and a rule's options come last.
"""

from __future__ import annotations


def lightning_joins(name: str, workers: int, nodes: int, devices: int) -> str:
    """Return the line for a Trainer or a Fabric, the `name`, that we have given all workers."""
    return (
        f"Lightning uses all {workers} workers, as if the script had given its {name} "
        f"num_nodes={nodes} and devices={devices}"
    )


def lightning_trains_alone(name: str, nodes: int, devices: int) -> str:
    """Return the line for a later Trainer or Fabric that trains on one device."""
    return (
        f"each worker now trains a model of its own, because only the script's first {name} gets "
        f"all workers from us: give this one num_nodes={nodes} and devices={devices}"
    )
