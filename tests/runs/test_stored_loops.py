"""What an own loop has saved since version 0.2.0; test_stored.py has the earlier releases."""

import pytest
import stored
from safetensors.torch import load_file

WITH_THE_OLD_TRICKLE = """
import runpy, sys
sys.path.append({helpers!r})
import released_trickle
with released_trickle.formula({version!r}):
    runpy.run_path("loop.py")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "loops"),
    [("3-0.2.0", 4), *((f"3-0.{minor}.0", 5) for minor in range(3, 8))],
)
def test_an_own_loop_resumes_to_the_weights_of_the_release(cli, version, loops):
    stored.unpack(version, cli.folder)
    helpers = str(stored.FORMATS.parent / "support/helpers")
    script = WITH_THE_OLD_TRICKLE.format(helpers=helpers, version=version)
    (cli.folder / "patched.py").write_text(script)
    cli("run", "-n", "2", "--set", "launch.threads=1", "patched.py", "resume")
    undisturbed = sorted((cli.folder / "whole").iterdir())
    assert len(undisturbed) == loops
    for then in undisturbed:
        stored.assert_close(load_file(cli.folder / "resume" / then.name), load_file(then))
