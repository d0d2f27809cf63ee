"""Starts, supervises and resumes the workers of a run: on this machine, or on others by ssh, Slurm
and Ray."""

from decent.launcher.resume import RunRecord, check_not_simulated, prepare_resume
from decent.launcher.supervisor import launch

__all__ = ["RunRecord", "check_not_simulated", "launch", "prepare_resume"]
