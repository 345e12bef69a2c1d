"""Check that training with logical workers gives identical weights for any process count.

python benchmarks/same_bits.py
ARIGNOTE_CONNECT=direct scripts/netlab 3 1gbit -- python benchmarks/same_bits.py --hosts 3
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import click

from arignote.tools.series import one_fork_server, train

MODEL = f"{Path(__file__).parents[1] / 'tests/support/worker_checks/noisy_model.py'}:Noisy"


@click.command()
@click.option("--hosts", default=0, help="Spread the processes over so many emulated hosts.")
def main(hosts: int) -> None:
    """Print the distinct weight hashes for K = 6 and 8 logical workers on 1 to K processes."""
    with one_fork_server() as variables, TemporaryDirectory() as folder:
        for logical in (6, 8):
            hashes = set()
            for workers in range(1, logical + 1):
                words = [MODEL, f"--logical-workers={logical}", f"--workers={workers}"]
                if used := min(hosts, workers):
                    slots = (f"h{i}:{len(range(i, workers, used))}" for i in range(used))
                    words += ["--hosts", ",".join(slots), "--set=launch.bind=false"]
                out = Path(folder, f"{logical}-{workers}")
                hashes.add(train(words, out, variables).weights_sha256[:16])
            click.echo(f"K = {logical}, n = 1 to {logical}: {', '.join(sorted(hashes))}")


if __name__ == "__main__":
    main()
