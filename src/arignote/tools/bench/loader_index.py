"""Measure the cost of opening an ImageNet-sized prepared dataset, for `arignote bench loader`.

The process prints how many seconds this took, and by how many bytes its memory grew.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import numpy as np
import psutil

from arignote.config.spec import Spec
from arignote.data.prepared import Prepared

IMAGES = {"train": 1_281_167, "val": 50_000}
_CLASSES = 1000


def write_index(folder: Path) -> None:
    """Write a dummy dataset with as many images as ImageNet. The images are tiny and all zero."""
    for split, count in IMAGES.items():
        np.lib.format.open_memmap(folder / f"x_{split}.npy", "w+", np.uint8, (count, 4, 4, 3))
        np.save(folder / f"y_{split}.npy", np.arange(count, dtype=np.int32) % _CLASSES)
    (folder / "classes.txt").write_text("\n".join(map(str, range(_CLASSES))))


if __name__ == "__main__":
    before, begun = psutil.Process().memory_info().rss, time.perf_counter()
    dataset = Prepared.open(Spec("prepared", (sys.argv[1],)), augment="none")
    seconds = time.perf_counter() - begun
    sys.stdout.write(f"{seconds} {psutil.Process().memory_info().rss - before}\n")
