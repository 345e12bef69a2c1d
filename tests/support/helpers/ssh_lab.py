"""Emulated hosts that each have a real sshd, their own disk, and a firewall."""

import shlex
import sys
from pathlib import Path

from obstacles import OWN_MACHINE

PLAIN = (Path(__file__).parents[2] / "unchanged/ddp/user_scripts/far_apart.py").read_text()
LEFT = "grep -lsE 'arignote.ss[h]|keeper.p[y]|train.p[y]|comm.rela[y]|BatchMod[e]' /proc/[0-9]*/cmdline"  # noqa: E501


class Lab:
    """Runs shell lines on h0, in the folder `home/my project`, which only that host has."""

    def __init__(self, netlab):
        self.netlab, self.top = netlab, netlab.folder
        self.project = self.top / "disk0/my project"
        self.project.mkdir(parents=True)

    def __call__(self, lines, script=PLAIN, *, hosts=2, sshd="", has_mpi=False):
        (self.project / "train.py").write_text(script)
        top, mpis = self.top, [] if has_mpi else Path(sys.prefix).glob("bin/mpi[re][ux]*")
        setup = [f"set -e; cd {top}; SSHD_OPTIONS={shlex.quote(sshd)}", OWN_MACHINE]
        setup += [f"mount --bind /dev/null {program}" for program in mpis]
        (top / "setup.sh").write_text("\n".join(setup))
        (top / "lines.sh").write_text(
            # ON is netlab's own ssh, which passes every firewall.
            f"""ON=$(command -v ssh); TOP={top}
            for n in $(seq 0 {hosts - 1}); do $ON h$n N=$n sh {top}/setup.sh || exit; done
            export PATH={top}/bin:$PATH HOME={top}/home TMPDIR=/dev/shm OMP_NUM_THREADS=1
            unset XDG_CACHE_HOME; cd "$HOME/my project"
            note() {{ log=$TOP/$1.log; shift; begun=$(date +%s)
                "$@" > $log 2>&1; echo "exit $?" >> $log
                echo $(($(date +%s) - begun)) > $log.seconds
            }}
            gone() {{
                for _ in $(seq 200); do [ -z "$({LEFT})" ] && return; sleep 0.2; done
                echo "these processes are left:"; cat $({LEFT}); exit 1
            }}
            {lines}
            gone"""
        )
        return self.netlab(str(hosts), "1gbit", "--", "sh", f"{top}/lines.sh", timeout=500).out

    def log(self, name, code=0):
        text = (self.top / f"{name}.log").read_text()
        assert text.endswith(f"exit {code}\n"), text
        assert "Welcome" not in text
        return text.removesuffix(f"exit {code}\n")
