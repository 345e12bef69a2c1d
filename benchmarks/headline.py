"""Write the README's headline from the raw results of `same_loss.py`; `make docs` runs this."""

from __future__ import annotations

import re
from pathlib import Path

from same_loss import RESULTS, TASKS, last_run, whole
from study import DDP, Study

README = Path(__file__).parents[1] / "README.md"


def speeds(study: Study, method: str) -> str:
    """Return the range of the ratios to one machine, over the tasks that reach its loss."""
    ratios = []
    for task in TASKS:
        alone = whole(study, task.alone)
        found = last_run(study, task, method)
        if found.loss <= alone.loss:
            ratios.append(alone.seconds / found.seconds)
    return f"{min(ratios):.1f} to {max(ratios):.1f} times its speed on {len(ratios)}"


def with_headline(text: str) -> str:
    """Return the README with today's figures between each pair of its marks."""
    study = Study(None, RESULTS)
    for method in "trickle", DDP:
        text = re.sub(rf"(?<=<!-- {method} -->).*?(?=<!-- end -->)", speeds(study, method), text)
    return text


if __name__ == "__main__":
    README.write_text(with_headline(README.read_text()))
