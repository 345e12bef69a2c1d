"""Shell commands that set up a firewall, NAT or ssh between emulated hosts (`scripts/netlab`).

Each command runs on every host, in a shared directory, with the host's number in $N.
"""

SSHD = "/usr/sbin/sshd"


def firewall(port=29500):
    """Return a command that blocks incoming TCP connections except to `port` on the first host."""
    admitted = f"ip daddr 10.77.0.1 tcp dport {port} accept; ip6 daddr fd77::1 tcp dport {port}"
    rules = f"{admitted} accept; iifname eth0 tcp flags & (syn | ack) == syn drop;"
    return f"nft 'table inet wall {{ chain in {{ type filter hook input priority 0; {rules} }}; }}'"


UBUNTU = 'sed "s/.* h$N$/127.0.1.1 h$N/" /etc/hosts > hosts$N; mount --bind hosts$N /etc/hosts'
DOCKER = """
ip link add docker0 type bridge; ip address add 172.17.0.1/16 dev docker0
ip link add container type veth peer name inner; ip link set container master docker0 up
ip link set inner up; ip link set docker0 up
"""
"""Docker's bridge with a running container. It has the same address on all hosts."""
IPV6 = """
ip -4 address flush dev eth0
ip address add fd77::$((N + 1))/64 dev eth0 nodad
sed 's/^10.77.0./fd77::/' /etc/hosts > hosts$N; mount --bind hosts$N /etc/hosts
"""
NAT = """
touch net$N; unshare --net=net$N true
ip link add inside type veth peer name eth0 netns $PWD/net$N
ip address add 172.17.0.1/24 dev inside; ip link set inside up
nsenter --net=net$N sh -ec 'ip link set lo up; ip address add 172.17.0.2/24 dev eth0
    ip link set eth0 up; ip route add default via 172.17.0.1'
echo 1 > /proc/sys/net/ipv4/ip_forward
nft 'table ip nat {
    chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }
    chain in { type nat hook prerouting priority -100
        iifname eth0 ip daddr 10.77.0.1 tcp dport 29500 dnat to 172.17.0.2; }; }'
"""
"""Gives each host a Docker-style container at the same address. The first publishes a port."""
IN_CONTAINER = "nsenter --net=net$N"
SSH = f"""
if [ $N = 0 ]; then
    ssh-keygen -q -t ed25519 -N '' -f key; echo "h0 $(cat key.pub)" > known
    mount -t tmpfs tmpfs /run; mkdir /run/sshd
    {SSHD} -f /dev/null -h $PWD/key -o AuthorizedKeysFile=$PWD/key.pub -o StrictModes=no \\
        -o PasswordAuthentication=no -o ListenAddress=10.77.0.1
    until ss -Hltn | grep -q :22; do sleep 0.1; done
else
    /usr/bin/ssh -F /dev/null -i key -o UserKnownHostsFile=known -o BatchMode=yes \\
        -ntt -L 29500:localhost:29500 h0 sleep infinity > tunnel$N.log 2>&1 &
    echo $! > tunnel$N
    until ss -Hltn | grep -q :29500; do kill -0 $!; sleep 0.1; done
fi
"""
"""Starts a real sshd on the first host and an ssh tunnel to it from every other host."""

SSH_CLIENT = """
if [ ! -e key ]; then
    ssh-keygen -q -t ed25519 -N '' -f key; echo "lab $(cat key.pub)" > known; mkdir -p bin
    printf '%s\\n' "IdentityFile $PWD/key" "UserKnownHostsFile $PWD/known" "HostKeyAlias lab" \\
        "KexAlgorithms curve25519-sha256" \\
        "Host b" "HostName h1" "Host c" "HostName h2" "ProxyJump b" > ssh_config
    printf '#!/bin/sh\\nexec /usr/bin/ssh -F %s "$@"\\n' $PWD/ssh_config > bin/ssh; chmod +x bin/ssh
fi
"""
"""`bin/ssh` is the real ssh, for which `b` is h1, and `c` is h2 behind the jump host `b`.
Its default key exchange would only cost time."""


def ssh_server(options="", prefix=""):
    """Return commands that start sshd behind a firewall. Logins print a greeting."""
    return f"""
echo 'echo Welcome; printf "no newline"; echo Welcome >&2' > disk$N/.bashrc
mkdir -p /run/sshd
nft 'table inet wall {{ chain in {{ type filter hook input priority 0
    tcp dport 22 accept; iifname eth0 tcp flags & (syn | ack) == syn drop; }}; }}'
{prefix} {SSHD} -f /dev/null -h $PWD/key -o AuthorizedKeysFile=$PWD/key.pub -o StrictModes=no \\
    {options} -o PidFile=$PWD/sshd$N
until ss -Hltn | grep -q :22; do sleep 0.1; done
"""


OWN_MACHINE = f"""{SSH_CLIENT}
mkdir -p home disk$N; mount --bind disk$N home; mount -t tmpfs tmpfs /run
{ssh_server('$SSHD_OPTIONS -o "SetEnv HOME=$PWD/home TMPDIR=/dev/shm"')}"""
"""Sets up identical benchmark hosts, each with sshd and `diskN` as `home`. Tests use `ssh_lab`."""
