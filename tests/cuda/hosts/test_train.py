"""`arignote train` over MPI, with NCCL between hosts that both run Docker."""

import pytest
from obstacles import DOCKER
from ssh_lab import ARIGNOTE


@pytest.mark.slow
def test_nccl_gets_an_interface_that_joins_the_hosts(hosts):
    lab = hosts._lab
    (lab.top / "docker.sh").write_text(f"nft flush ruleset{DOCKER}")
    export = "export PYTORCH_STAND_IN_GPUS=1 PYTORCH_STAND_IN_INTERFACE=eth0"
    train = f"env ARIGNOTE_CONNECT=direct {ARIGNOTE} train digits-mlp --hosts localhost,b"
    train += " --exchange nccl --steps 4"
    lab(
        f"""for n in 0 1; do $ON h$n sh -e $TOP/docker.sh; done
        {export}; echo '{export}' > $TOP/disk1/.bashrc; note run {train}""",
        has_mpi=True,
    )
    said = (lab.top / "run.log").read_text()
    assert said.endswith("exit 0\n") and "setting NCCL_SOCKET_IFNAME=eth0 on h0" in said, said
