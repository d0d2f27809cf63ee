"""Starts, supervises and resumes the workers of a run: on this machine, or on others by ssh, Slurm
and Ray.

What a worker announces is in small files of the run folder, and every reader looks there. On
several machines, each launcher *mirrors* these files, and a status of its machine, through
*rendezvous servers*. A server cannot read the messages, which are encrypted with the run's token,
and each request has to prove that token. After that, the workers' keys count. Every machine runs a
server and uses up to five, so the run does not depend on its first machine. It is our own small
server over ZeroMQ, because torch's `TCPStore` prints C++ stack traces whenever it is unreachable. A
status that differs from the last one only in its progress is sent in a short form
(`launcher/short_status.py`).

Every cluster engine starts `decent worker` on the other machines and nothing else. Workers find
each other, so an engine only has to find room, and to restart what was lost with a machine. With
Slurm, `decent launch` becomes `srun`, so Ctrl-C, time limits and exit codes are Slurm's. With Ray,
the rendezvous is in the process that starts the workers, so any node may be lost, even worker 0's.
On Kubernetes, an indexed Job with `backoffLimitPerIndex` restarts only what failed; a JobSet can do
that only with an alpha feature.
"""

from decent.launcher.resume import RunRecord, check_not_simulated, prepare_resume
from decent.launcher.supervisor import launch

__all__ = ["RunRecord", "check_not_simulated", "launch", "prepare_resume"]
