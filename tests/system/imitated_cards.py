"""Imitates NVIDIA cards for new processes: nvidia-smi lists them, and decent's trial finds them.

Training still happens on the processor.
"""

import os
from pathlib import Path

SITE = """
import sys
from unittest.mock import MagicMock

if "is_bf16_supported" in " ".join(sys.orig_argv):
    torch = sys.modules["torch"] = MagicMock(__version__="2.13.0")
    torch.cuda.device_count.return_value = {count}
    torch.cuda.is_bf16_supported.return_value = True
    {change}
"""


def imitate_cards(folder: Path, count: int, change: str = "") -> dict[str, str]:
    """Return the environment variables for `count` cards. The statement `change` alters torch."""
    folder.mkdir(exist_ok=True)
    program = folder / "nvidia-smi"
    program.write_text("#!/bin/sh\n" + "".join(f"echo 'GPU {k}: RTX'\n" for k in range(count)))
    program.chmod(0o755)
    (folder / "sitecustomize.py").write_text(SITE.format(count=count, change=change))
    return {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": str(folder)}
