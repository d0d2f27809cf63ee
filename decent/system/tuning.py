"""Settings of a process that make computations on vectors fast."""

import ctypes
import sys

import numpy as np

from decent.system import LINUX

KEPT_BYTES = 1 << 28
MMAP_THRESHOLD, TRIM_THRESHOLD = -3, -1
"""parameters of glibc's `mallopt`"""
SET_BLAS_THREADS = (
    "scipy_openblas_set_num_threads64_",
    "openblas_set_num_threads64_",
    "openblas_set_num_threads",
    "MKL_Set_Num_Threads",
)
"""the names of this function in different builds of numpy"""


def keep_freed_memory() -> None:
    """Make glibc keep freed buffers for reuse, instead of returning them to the kernel.

    Otherwise each chunk costs a page fault per 4 KiB. Other C libraries stay as they are.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None) if LINUX else None
    if mallopt is not None:
        mallopt(MMAP_THRESHOLD, KEPT_BYTES)
        mallopt(TRIM_THRESHOLD, KEPT_BYTES)


def use_one_thread() -> None:
    """Let numpy use one thread, and also torch, if it is loaded.

    With several, on cores that training needs too, products take much longer. In a fork, the
    threads that torch had are gone, and it would wait for them.
    """
    set_blas_threads(1)
    torch = sys.modules.get("torch")
    if torch is not None:
        torch.set_num_threads(1)


def set_blas_threads(count: int) -> None:
    """Set the number of threads of numpy's OpenBLAS or MKL. Other libraries stay as they are."""
    library = ctypes.CDLL(np.linalg._umath_linalg.__file__)  # with those that it is linked with
    for name in SET_BLAS_THREADS:
        function = getattr(library, name, None)
        if function is not None:
            function(count)
            return
