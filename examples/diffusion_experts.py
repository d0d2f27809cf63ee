"""Train four diffusion experts and their router on handwritten digits, and draw new digits.

Arguments are passed on to `decent experts partition`, such as `--set partition.experts=8`.
"""

import shlex
import subprocess
import sys
import time


def experts(*arguments: str) -> None:
    """Show and run a command of `decent experts`. Exit if it fails."""
    command = ["decent", "experts", *arguments]
    print(f"\n$ {shlex.join(command)}", flush=True)
    done = subprocess.run([sys.executable, "-m", *command], check=False)
    if done.returncode:
        sys.exit(done.returncode)


folder = time.strftime("runs/experts-%Y%m%d-%H%M%S")
experts("partition", "digits", "-o", folder, "--set", "data.conditional=true", *sys.argv[1:])
experts("train", folder)
experts("router", folder)
experts("sample", folder, "--label", "all", "-n", "100", "-o", f"{folder}/samples.png")
