"""What rsync starts in place of ssh: it hands its pipes and its command to the launcher.

    python rsh.py SOCKET HOST COMMAND...

So rsync needs no login of its own, never sees the text of a login script, and ends with the agent.
"""

import json
import socket
import sys

if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[1])) as launcher:
        socket.send_fds(launcher, [json.dumps(sys.argv[3:]).encode()], [0, 1])
