"""Makes Linux look like macOS to decent, in every process that has this folder in PYTHONPATH."""

import os
import socket

import decent.system

ONLY_LINUX = {
    os: "memfd_create splice SPLICE_F_MOVE SPLICE_F_NONBLOCK pipe2 pidfd_open sched_getaffinity "
    "posix_fadvise posix_fallocate fdatasync eventfd",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK TCP_INFO SO_PEERCRED",
}

for module, names in ONLY_LINUX.items():
    for name in names.split():
        vars(module).pop(name, None)  # some builds of Python lack it anyway
decent.system.LINUX = False
os.process_cpu_count = os.cpu_count
