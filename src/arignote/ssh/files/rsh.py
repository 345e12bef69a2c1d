"""A replacement for ssh in `rsync -e`, which passes rsync's pipes and command to the launcher.

    python rsh.py SOCKET HOST COMMAND...

This way, rsync needs no separate login, never sees the output of login scripts, and exits together
with the agent.
"""

import json
import socket
import sys

if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[1])) as launcher:
        socket.send_fds(launcher, [json.dumps(sys.argv[3:]).encode()], [0, 1])
