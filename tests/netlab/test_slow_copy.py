"""The copy of Python over a real ssh and a home's uplink."""

import re

import pytest
import small_python

pytestmark = [pytest.mark.slow, pytest.mark.cold]

CONNECT = """
import psutil
from arignote.config.settings import Launch
from arignote.ssh.console import Console
from arignote.ssh.hosts import Hosts
hosts = Hosts(["b"], Launch(python="copy"), Console(), [], print)
hosts.connect([], lambda link: print("the agent runs", link.python))
hosts.close()
print(psutil.net_io_counters(pernic=True)["eth0"].bytes_sent, "bytes sent")
"""


def test_the_link_is_measured_and_the_files_are_compressed(lab):
    packages = small_python.make(lab.top / "venv")
    (packages / "table.bin").write_bytes(bytes(table := 10**8))
    lab("note copy $TOP/venv/bin/python train.py", CONNECT, rate="20mbit")
    output = lab.log("copy")
    assert re.search("the agent runs .*/arignote/pythons/", output), output
    # A busy machine can only lower the rate.
    assert float(re.search(r"at ([\d.]+) Mbit/s", output)[1]) < 40, output
    megabytes = float(re.search(r"\(([\d.]+) MB\)", output)[1])
    assert int(re.search(r"(\d+) bytes sent", output)[1]) < 1e6 * megabytes - table / 2, output
