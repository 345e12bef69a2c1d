"""A run over ssh outlasts a link that is away, and leaves no process if it does not."""

from __future__ import annotations

import os
import random
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest
from emulated_hosts import Netlab
from ssh_lab import ARIGNOTE, Lab, require_ssh
from unlike_hosts import GUEST_ID

from arignote.base.outage import DEFAULT_SECONDS
from arignote.ssh.outages import PAUSE_SECONDS

slow = pytest.mark.slow

RUN = f"{ARIGNOTE} run --hosts localhost,b"
EXACT = "--rule qsgd:bits=32"
SHORTEST = "--set launch.start_timeout_seconds=20"
FILE_BYTES = 16_000_000
SCRIPT = f"""
import hashlib, os, sys, time, torch, torch.distributed as dist
from pathlib import Path

dist.init_process_group("gloo")
rank = dist.get_rank()
moments = sys.argv[1:] if rank == 0 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else []

def reach(moment):
    if moment in moments:
        while Path(f"/dev/shm/{{moment}}-held").exists():
            time.sleep(0.05)
        Path(f"/dev/shm/{{moment}}").touch()

def await_cut(moment):
    while moment in moments and not Path(f"/dev/shm/{{moment}}-cut").exists():
        time.sleep(0.05)

def train(steps):
    for step in steps:
        step == 5 and reach("step")
        step == 10 and await_cut("step")
        print(f"step {{step}} of worker {{rank}}")
        optimizer.zero_grad()
        (model(torch.randn(8, 64)) - 1).square().mean().backward()
        optimizer.step()

def large(seed):
    return torch.rand({FILE_BYTES // 4}, generator=torch.Generator().manual_seed(seed))

torch.manual_seed(0)
layers = torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
torch.manual_seed(1 + rank)
train(range(20))

reach("barrier"), await_cut("barrier")
Path(f"note-{{rank}}.txt").write_text(f"of {{rank}}")
dist.barrier()
assert Path(f"note-{{1 - rank}}.txt").read_text() == f"of {{1 - rank}}"
train(range(20, 30))

for moment, writer in ("save", 1), ("fetch", 0):
    reach(moment)
    dist.barrier()
    if rank == writer:
        torch.save(large(writer), f"large-{{writer}}.pt")
    dist.barrier()
    assert torch.equal(torch.load(f"large-{{writer}}.pt"), large(writer))
    dist.barrier()
    await_cut(moment)
train(range(30, 40))

weights = torch.cat([one.detach().flatten() for one in model.parameters()])
Path(f"digest-{{rank}}.txt").write_text(hashlib.sha256(weights.numpy().tobytes()).hexdigest())
dist.destroy_process_group()
"""
"""Its arguments are the moments at which the link is cut. It tells them by files in /dev/shm."""
LINK = """
wall="table inet outage { chain in { type filter hook input priority -1; iifname eth0 drop; }; }"
down0() { ip link set eth0 down; }; down1() { $ON h1 ip link set eth0 down; }
drop() { nft "$wall"; $ON h1 "nft '$wall'"; }
mend() { for n in 0 1; do
    $ON h$n 'ip link set eth0 up; nft delete table inet outage 2>/dev/null; true'; done; }
moved() { awk '/eth0/ { print $2 + $10 }' /proc/net/dev; }
await() { until eval "$1"; do kill -0 $run || { cat $TOP/run.log; exit 1; }; sleep 0.05; done; }
said() { await "grep -q '$1' $TOP/run.log"; }
start() { "$@" > $TOP/run.log 2>&1 & run=$!; }
finish() { wait $run; echo "exit $?" >> $TOP/run.log; }
cut() {
    await "[ -e /dev/shm/$1 ]"; before=$(moved)
    case $1 in save|fetch) await '[ $(($(moved) - before)) -gt 2000000 ]' ;; esac
    $2; touch /dev/shm/$1-cut; echo "cut $1 after $(($(moved) - before)) bytes"
}
"""
"""Shell functions. `cut MOMENT HOW` takes the link away, within the file if one travels."""
DIRECTLY = "for n in 0 1; do $ON h$n nft flush ruleset; done"


def digest_of(lab):
    """Return the digest of the weights, after checking the run's end, its lines and its files."""
    text = lab.log("run")
    assert "Traceback" not in text and "could not reconnect" not in text, text
    assert not re.search("not (be )?copied back", text), text
    for rank in range(2):
        assert len(set(re.findall(f"step [0-9]+ of worker {rank}", text))) == 40, text
        assert (lab.project / f"note-{rank}.txt").read_text() == f"of {rank}"
        assert (lab.project / f"large-{rank}.pt").stat().st_size > FILE_BYTES
    digests = [(lab.project / f"digest-{rank}.txt").read_text() for rank in range(2)]
    assert all(digests)
    return digests


def test_a_run_outlasts_a_short_outage_in_the_tunnel(lab):
    lab(
        f"""{LINK}
        start {RUN} {EXACT} train.py step
        cut step drop; said 'b has not responded'; mend; finish""",
        SCRIPT,
    )
    first, second = digest_of(lab)
    assert first == second
    assert re.findall(
        "arignote: (.*(?:respond|is back|received nothing|again receiving).*?) [0-9]",
        lab.log("run"),
    ) == [
        "b has not responded for",
        "b is responding again after",
    ]


def drawn_runs(seed):
    """Return ten runs with two outages each, in which all kinds and lengths occur."""
    draw = random.Random(seed)
    lengths = [5, *sorted(draw.randint(5, 240) for _ in range(18)), 240]
    ways = list(product(("over TLS", "through an ssh tunnel"), ("qsgd:bits=32", "trickle")))
    # Each way meets each moment, and each moment meets both kinds of outage.
    moments = ["step", "barrier", "save", "fetch"]
    runs = []
    for number in range(10):
        if number % 8 == 0:
            orders = [draw.sample(moments, 4) for _ in ways]
        pair = orders[number % 4][2 * (number // 4 % 2) :][:2]
        seconds = draw.sample([lengths[number], lengths[-1 - number]], 2)
        runs.append((*ways[number % 4], dict(zip(pair, seconds, strict=True))))
    kinds = {moment: draw.randrange(2) for moment in moments}
    for way, rule, outages in runs:
        drawn = []
        for moment in sorted(outages, key=moments.index):
            kinds[moment] += 1
            how = "drop" if kinds[moment] % 2 else f"down{draw.randrange(2)}"
            drawn.append((moment, how, outages[moment]))
        yield way, rule, drawn


def cuts_for(outages):
    """Return the shell commands to run before and after the start, in order to cause the outages.

    Outages count as one if TCP has no time to recover between them. If they could then exceed the
    limit in docs/restarts.md, the script pauses before the second outage.
    """
    cuts = [f"cut {moment} {how}; sleep {seconds}; mend" for moment, how, seconds in outages]
    if sum(seconds for _, _, seconds in outages) + PAUSE_SECONDS <= DEFAULT_SECONDS:
        return [], cuts
    held = f"/dev/shm/{outages[1][0]}-held"
    return [f"touch {held}"], [cuts[0], f"sleep {PAUSE_SECONDS}; rm {held}", cuts[1]]


@slow
@pytest.mark.timeout(3000)
def test_twenty_drawn_outages(tmp_path):
    """The runs mostly sleep, so they go side by side. ARIGNOTE_OUTAGE_SEED draws others."""
    require_ssh()
    runs = [("over TLS", "qsgd:bits=32", []), *drawn_runs(os.getenv("ARIGNOTE_OUTAGE_SEED", "0"))]
    starting = threading.Semaphore(3)

    def run(number):
        way, rule, outages = runs[number]
        (folder := tmp_path / str(number)).mkdir()
        lab = Lab(Netlab(folder))
        holds, cuts = cuts_for(outages)
        moments = " ".join(moment for moment, _, _ in outages)
        lines = [
            LINK,
            DIRECTLY * (way == "over TLS"),
            *holds,
            f"start {RUN} --rule {rule} train.py {moments}",
        ]
        lines += ["said 'step 0 of'; touch $TOP/started", *cuts, "finish"]
        with ThreadPoolExecutor(1) as pool:
            with starting:
                ended = pool.submit(lab, "\n".join(lines), SCRIPT, rate="40mbit")
                while not (ended.done() or (folder / "started").exists()):
                    time.sleep(0.2)
            hits = re.findall(r"cut (\w+) after (\d+)", ended.result())
        sys.stdout.write(f"run {number}: {way}, {rule}, {outages}, {hits}\n")
        assert len(hits) == len(outages) and f"The workers connect {way}" in lab.log("run")
        assert all(int(size) < FILE_BYTES for _, size in hits)
        long_ones = sum(seconds > 30 for _, _, seconds in outages)
        assert lab.log("run").count("b is responding again after") >= long_ones, lab.log("run")
        return digest_of(lab)

    with ThreadPoolExecutor(len(runs)) as pool:
        digests = list(pool.map(run, range(len(runs))))
    exact = {
        one for run, both in zip(runs, digests, strict=True) if "qsgd" in run[1] for one in both
    }
    assert len(exact) == 1


@slow
def test_a_run_outlasts_two_outages_that_together_end_within_the_limit(lab):
    """The second outage drops the retransmission after about 210 s, and no new login notices it."""
    lab(
        f"""{LINK}
        {DIRECTLY}
        start {RUN} {EXACT} train.py step
        cut step drop
        ports=$(ss -Htn state established dport :22 | sed 's/.*:\\([0-9]*\\) .*:22.*/\\1/')
        rules=$(for port in $ports; do echo "tcp dport $port drop;"; done)
        nft "table inet old {{ chain in {{ type filter hook input priority -1; $rules }}; }}"
        sleep 150; mend; sleep 120; nft delete table inet old; finish""",
        SCRIPT,
    )
    assert len(set(digest_of(lab))) == 1
    [silence] = re.findall(r"b is responding again after (\d+) s", lab.log("run"))
    assert int(silence) >= 260


@slow
@pytest.mark.parametrize("how", ["INT", "KILL"])
def test_the_next_run_ends_the_agent_of_a_launcher_that_is_gone(lab, how):
    """The old connections stay blocked, so nothing else can tell that agent."""
    lab(
        f"""{LINK}
        start {RUN} {EXACT} train.py barrier
        await "[ -e /dev/shm/barrier ]"
        ports=$(ss -Htn state established dport :22 | sed 's/.*:\\([0-9]*\\) .*:22.*/\\1/')
        rules=$(for port in $ports; do echo "tcp sport $port drop;"; done)
        $ON h1 "nft 'table inet old {{ chain in {{ type filter hook input priority -1
            $rules }}; }}'"
        kill -{how} $run; finish; mv $TOP/run.log $TOP/stopped.log
        pgrep -u {GUEST_ID} -f 'train.p[y]' || exit
        note run {RUN} {EXACT} train.py
        $ON h1 nft delete table inet old""",
        SCRIPT,
    )
    assert len(set(digest_of(lab))) == 1
    assert len(list(lab.top.glob("disk1/.cache/arignote/mirrors/*"))) == 1
    if how == "INT":
        said = lab.log("stopped", 130)
        assert re.search(
            "b is not responding, so its workers may still be running.*not be copied back",
            said,
            re.S,
        )


@slow
def test_a_rebooted_host_is_lost_at_once_and_trains_again(lab):
    """The firewall hides the end of the old connections, so only a new login can tell."""
    printed = lab(
        f"""{LINK}
        start {RUN} {EXACT} --restarts 1 --set launch.start_timeout_seconds=3000 train.py step
        cut step drop
        ports=$(ss -Htn state established dport :22 | sed 's/.*:\\([0-9]*\\) .*:22.*/\\1/')
        rules=$(for port in $ports; do echo "tcp dport $port drop;"; done)
        nft "table inet old {{ chain in {{ type filter hook input priority -1; $rules }}; }}"
        net=$($ON h1 readlink /proc/self/ns/net)
        kill -KILL $(for one in /proc/[0-9]*; do
            [ "$(readlink $one/ns/net)" = $net ] && ! grep -q ^sleep $one/comm && basename $one
        done)
        said 'b has not responded'; $ON h1 N=1 sh $TOP/sshd.sh; mend; back=$(date +%s)
        said 'step 11 of'; echo "it trains again after $(($(date +%s) - back)) s"; finish""",
        SCRIPT,
    )
    sys.stdout.write(printed)
    assert len(set(digest_of(lab))) == 1
    assert re.search(r"are gone \(it may have rebooted\)\. .* \(restart ", lab.log("run"))


@slow
def test_a_host_that_stays_away_costs_one_wait_and_keeps_no_process(lab):
    """Its agent and the command of its tunnel end after 150 s, without the link."""
    lab(
        f"""{LINK}
        start {RUN} {EXACT} --restarts 3 {SHORTEST} train.py step
        cut step down1; finish
        while pgrep -u {GUEST_ID} 'python|cat' > /dev/null; do sleep 1; done""",
        SCRIPT,
    )
    text = lab.log("run", 1)
    assert re.search(r"b has not responded for 20 s\. .* \(restart ", text), text
    assert "waiting up to" not in text and "could not reconnect to b within 20 s" in text, text


@slow
def test_a_changed_address_ends_the_connection_and_a_restart_ends_the_old_agent(lab):
    lab(
        f"""{LINK}
        move() {{ ip address del 10.77.0.1/24 dev eth0; ip address add 10.77.0.9/24 dev eth0; }}
        start {RUN} {EXACT} --restarts 1 {SHORTEST} train.py step
        cut step move; finish""",
        SCRIPT,
    )
    assert len(set(digest_of(lab))) == 1
    assert "although it accepts new ssh logins (an IP address may have changed)" in lab.log("run")
