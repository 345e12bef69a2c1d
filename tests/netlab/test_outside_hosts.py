"""Data and models outside the working folder, over a real ssh between hosts with own disks."""

import re
import shlex
import sys

import pytest
from unlike_hosts import GUEST, HOME

pytestmark = pytest.mark.slow

RUN = f"{shlex.quote(sys.executable)} -m arignote run --hosts localhost,b --set launch.launcher=ssh"
SCRIPT = """
import os, sys
from pathlib import Path
from huggingface_hub import hf_hub_download

data, out = map(Path, sys.argv[1:3])
model = hf_hub_download("example/gated", "weights", local_files_only=True)
texts = [Path(one).read_text() for one in (data / "3/x", "labels/x", model)]
Path(out, os.environ["RANK"]).write_text(str([texts, os.listdir(data), os.listdir("labels")]))
if sys.argv[3:]:
    Path("~/unnamed files/x").expanduser().read_text()
"""


def test_data_and_a_model_come_along_and_the_last_advice_works(lab):
    here, there, entry = lab.top / "disk0", lab.top / "disk1", "models--example--gated"
    hub = here / ".cache/huggingface/hub"
    files = {here / f"data sets/{number}/x": str(number) for number in range(20)}
    files |= {lab.top / f"tmp{number}/labels/x": "label" for number in range(2)}
    files |= {lab.top / "tmp0/labels/y": ""}
    files |= {here / "unnamed files/x": "", hub.parent / "token": "secret"}
    files |= {hub / "blobs/00/0": "model", hub / entry / "refs/main": "a" * 40}
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (snapshot := hub / entry / "snapshots" / ("a" * 40)).mkdir(parents=True)
    (snapshot / "weights").symlink_to("../../../blobs/00/0")
    (lab.project / "labels").symlink_to("/tmp/labels")
    remedy = "--copy ~/'unnamed files'"
    lab(
        f"""mkdir ../first ../last
        unset HF_HOME HF_HUB_CACHE
        note stale {RUN} train.py "../data sets" $HOME/first more
        cp -a /tmp/labels/y $TOP/tmp1/labels
        note first {RUN} train.py "../data sets" $HOME/first more
        note last {RUN} {remedy} train.py "../data sets" $HOME/last more""",
        SCRIPT,
    )
    stale, first, last = lab.log("stale", code=2), lab.log("first", code=1), lab.log("last")
    assert "b has a different version of /tmp/labels (y is missing on that host)" in stale
    assert re.search("copied .* the model example/gated.* to b", stale + first), first
    assert f"Add {remedy} " in first
    assert re.findall("arignote: copied (.*) to b", last) == ["~/unnamed files"], last
    assert "differ" not in last
    seen = (here / "last/1").read_text()
    assert seen == (here / "last/0").read_text() and seen.startswith("[['3', 'label', 'model']")
    assert not (there / ".cache/huggingface/token").exists()


def test_the_advice_for_a_path_in_our_home_works_under_another_user_name(lab):
    (lab.top / "disk0/data").mkdir()
    (lab.top / "disk0/data/x").write_text("data")
    (lab.top / "shared").mkdir()
    (lab.top / "shared/read.py").write_text(f"open('{HOME}/data/x').close()")
    # If we may copy, the advice is --copy.
    run = f"{RUN} --set launch.copy_gb=0 read.py {HOME}/data"
    lab(f"cd $TOP/shared; note first {run}")
    [(copy, as_root)] = re.findall(
        r"run `(.*)` \(after running `(.*)` on b\) to copy it", lab.log("first", code=1)
    )
    as_root = shlex.quote(f"USER={GUEST}; {as_root.replace('sudo ', '')}")
    # rsync cannot get past a login script that prints.
    lab(f"rm $TOP/disk1/.bashrc; $ON h1 {as_root}; {copy}; cd $TOP/shared; note last {run}")
    lab.log("last")
