"""The variables with which torchrun, Kubeflow, MPI, LSF and Slurm tell a process its rank."""

import os
import re

from decent.system import cards

OF_RANKS = re.compile(
    r"((LOCAL|GROUP|NODE|ROLE)_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|SLURM_(PROC|LOCAL|NODE)ID"
    r"|(TORCHELASTIC_|PET_|OMPI_|PMIX?_|MV2_COMM_|MPI_LOCAL|JSM_NAMESPACE_|SLURM_N(TASKS|PROCS)).*"
)
LOCAL_RANKS = {
    "LOCAL_RANK": "LOCAL_WORLD_SIZE",
    "OMPI_COMM_WORLD_LOCAL_RANK": "OMPI_COMM_WORLD_LOCAL_SIZE",
    "MPI_LOCALRANKID": "MPI_LOCALNRANKS",
    "SLURM_LOCALID": "SLURM_STEP_TASKS_PER_NODE",
}
"""a process's number on its machine → how many there are. Slurm may have started the others"""


def keep_own_gpus(count: int) -> None:
    """Hide all GPUs but `count`, if this is one of several processes of a job on this machine."""
    name = next((each for each in LOCAL_RANKS if os.environ.get(each, "").isdecimal()), None)
    if name and not re.fullmatch(r"1(\(x\d+\))?", os.environ.get(LOCAL_RANKS[name], "")):
        cards.set_visible_gpus(int(os.environ[name]), count)


def hide_ranks() -> None:
    """Remove the job's ranks, for which frameworks would wait in a process group."""
    for name in [*filter(OF_RANKS.fullmatch, os.environ)]:
        del os.environ[name]
