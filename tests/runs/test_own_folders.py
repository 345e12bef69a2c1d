"""`arignote.save` and `load` of workers for which one path means different folders."""

SCRIPT = """
import os, pathlib, arignote

root, rank = pathlib.Path.cwd(), arignote.rank()

def move_to(disks):
    (root / disks[rank]).mkdir(exist_ok=True)
    os.chdir(root / disks[rank])

move_to("ab")
assert arignote.load("saved") == {}
for turn, disks in enumerate(["ba", "cb", "dc"]):
    arignote.save("saved", turn=turn, rank=rank)
    move_to(disks)
    assert arignote.load("saved") == {"turn": turn, "rank": rank}
"""


def test_hosts_swap_and_are_replaced(cli):
    (cli.folder / "mine.py").write_text(SCRIPT)
    cli.environment["TORCHELASTIC_RESTART_COUNT"] = "1"
    said = cli("run", "-n", "2", "mine.py").err
    assert said.count("no host has a saved state in saved, so training starts from step 0") == 1
    assert said.count("so it was copied from host") == 2
    assert [path.name for path in cli.folder.glob("d/saved/checkpoints/*")] == ["step-00000003"]
