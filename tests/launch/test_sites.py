"""What differs between clusters: the PMI of their MPI, and how Slurm binds GPUs."""

import pytest

from arignote.base.errors import UserError
from arignote.launch.flavors.slurm import wanted_pmi
from arignote.launch_common.slurm_gpus import (
    binding_variables,
    for_daemons,
    has_own_gpus,
    parse_job,
)

INTEL, HYDRA = "Intel(R) MPI Library for Linux* OS, Version 2021.9", "HYDRA build details:"


@pytest.mark.parametrize(
    ("version", "environment", "pmi"),
    [
        ("mpirun (Open MPI) 5.0.1", {"SLURM_MPI_TYPE": "pmi2"}, "pmix"),
        (HYDRA, {}, "pmi2"),
        (HYDRA, {"SLURM_MPI_TYPE": "pmix"}, "pmix"),
        (HYDRA, {"SLURM_MPI_TYPE": "pmix", "SLURM_STEP_ID": "0"}, "pmi2"),
        (HYDRA, {"CRAY_MPICH_DIR": "/opt/cray", "SLURM_MPI_TYPE": "none"}, "pmi2"),
        ("", {"CRAY_MPICH_DIR": "/opt/cray"}, "cray_shasta"),
        (INTEL, {"I_MPI_PMI_LIBRARY": "/opt/pmix/libpmi2.so"}, "pmi2"),
        (INTEL, {"I_MPI_PMI_LIBRARY": "/usr/lib/libpmix.so.2"}, "pmix"),
    ],
)
def test_the_pmi_follows_the_mpi(version, environment, pmi):
    assert wanted_pmi(version, environment) == pmi


def test_intel_mpi_needs_its_library():
    with pytest.raises(UserError, match="under srun unless I_MPI_PMI_LIBRARY is set"):
        wanted_pmi(INTEL, {})


@pytest.mark.parametrize(
    ("environment", "is_bound"),
    [
        ({}, False),
        ({"SLURM_GPUS_PER_NODE": "4", "SLURM_TRES_PER_TASK": "cpu=8"}, False),
        ({"SLURM_GPUS_PER_TASK": "1"}, True),
        ({"SLURM_TRES_PER_TASK": "cpu=8,gres/gpu=1"}, True),
        ({"SLURM_TRES_BIND": "gres/nic:closest+gres/gpu:per_task:1"}, True),
        ({"SLURM_GPU_BIND": "closest"}, True),
        ({"SLURMD_TRES_BIND": "gpu:per_task:1"}, True),
        ({"SLURM_GPUS_PER_TASK": "1", "SLURMD_TRES_BIND": "gpu:none"}, False),
        ({"SLURM_GPUS_PER_TASK": "1", "SLURM_TRES_BIND": "gres/gpu:none"}, False),
        ({"SLURM_GPUS_PER_TASK": "1", "SLURM_GPU_BIND": "verbose,none"}, False),
    ],
)
def test_a_task_with_gpus_of_its_own_is_not_forked(environment, is_bound):
    assert has_own_gpus(environment) == is_bound


PER_TASK = {"SLURM_GPUS_PER_TASK": "1", "SLURM_TRES_PER_TASK": "cpu=8,gres/gpu=1"}


@pytest.mark.parametrize(
    ("binding", "is_dropped"),
    [
        ({}, True),
        ({"SLURM_TRES_BIND": "gres/gpu:per_task:1"}, True),
        ({"SLURM_GPU_BIND": "none"}, True),
        ({"SLURM_TRES_BIND": "gres/gpu:closest"}, False),
        ({"SLURM_GPU_BIND": "per_task:1"}, False),
    ],
)
def test_only_a_binding_that_the_user_asks_for_stays(binding, is_dropped):
    environment = PER_TASK | binding
    assert set(binding_variables(environment)) == (set(environment) if is_dropped else set())
    for_mpirun = {"SLURM_GPUS_PER_NODE": "4"} if is_dropped else environment
    assert for_daemons(environment, (4, 4)) == for_mpirun
    assert for_daemons(environment, (4, 1)) == environment


@pytest.mark.parametrize(
    ("resources", "count"),
    [
        ("GRES=", 0),
        ("GRES=gpu:4(IDX:0-3)", 4),
        ("GRES=gpu(IDX:1,3-4)", 3),
        ("GRES_IDX=gpu(IDX:0)", 1),
        ("GRES=nic:2(IDX:0-1),gpu:a100:2(IDX:0,2),gpu:v100:1(IDX:5)", 3),
        ("GRES=shard:2(2/8,0/8),gpumem:16(CNT:16)", 0),
    ],
)
def test_the_gpus_that_scontrol_shows(resources, count):
    text = (
        "JobId=70 ArrayJobId=7   Nodes=c CPU_IDs=0 Mem=0 GRES=gpu:1(IDX:0) MinCPUsNode=1\n"
        f"JobId=7 NumNodes=3 JOB_GRES=gpu:9   Nodes=a[1-2] CPU_IDs=0-3,8 Mem=64 {resources}   "
        "Nodes=b CPU_IDs=0 Mem=0 GRES=gpu:2(IDX:0-1) MinCPUsNode=1\n"
    )
    assert parse_job(text, "7") == {"a[1-2]": count, "b": 2}
