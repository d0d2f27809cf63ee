"""The hardware and software on which the last bits of floating-point results depend.

Matrix libraries choose the order of additions for each processor. So the same computation may give
different last bits on another kind of processor, or with another version of a library.
"""

from importlib import metadata

import torch

from decent.system.resources import processor_model


def arithmetic_environment() -> dict[str, str]:
    """Return the processor, the instruction set that torch uses, and the versions of the libraries.

    Results are equal to the bit if all of these are equal.
    """
    return {
        "processor": processor_model(),
        "instructions": str(torch.backends.cpu.get_cpu_capability()),
        "torch": torch.__version__,
        "numpy": metadata.version("numpy"),
    }
