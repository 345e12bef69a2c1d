"""What an own loop has saved since version 0.2.0; test_stored.py has the earlier releases."""

import pytest
import releases
import stored
from safetensors.torch import load_file

LOOPS = {name: 5 for name in releases.COMMITS if "-" in str(name)} | {"3-0.2.0": 4}
"""How many loops each release has saved."""
WITH_THE_OLD_TRICKLE = """
import os, runpy, sys
sys.path.append({helpers!r})
import released_trickle
for version in {versions!r}:
    os.chdir(version)
    with released_trickle.formula(version):
        runpy.run_path("loop.py")
    os.chdir("..")
"""


@pytest.mark.slow
def test_an_own_loop_resumes_to_the_weights_of_each_release(cli):
    folders = [stored.unpack(version, cli.folder / version) for version in LOOPS]
    helpers = str(stored.FORMATS.parent / "support/helpers")
    script = WITH_THE_OLD_TRICKLE.format(helpers=helpers, versions=list(LOOPS))
    (cli.folder / "patched.py").write_text(script)
    cli("run", "-n", "2", "--set", "launch.threads=1", "patched.py", "resume")
    for folder in folders:
        undisturbed = sorted((folder / "whole").iterdir())
        assert len(undisturbed) == LOOPS[folder.name]
        for then in undisturbed:
            # With the file as the key, a failure names the release and the loop.
            now = load_file(folder / "resume" / then.name)
            stored.assert_close({then: now}, {then: load_file(then)})
