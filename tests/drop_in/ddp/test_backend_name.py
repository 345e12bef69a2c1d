"""If a rule moves the script's group to MPI, `get_backend` still returns the requested name."""

from pathlib import Path

SCRIPT = Path(__file__).with_name("user_scripts") / "backend_name.py"


def test_a_group_over_mpi_has_the_name_that_the_script_asked_for(cli):
    cli.environment |= {"CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": "lo"}
    assert cli("run", "-n", "2", "--rule", "bsp", str(SCRIPT)).out.count("passed") == 2
