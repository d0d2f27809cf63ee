"""Run real programs alone and with two workers: `python experiments/programs --help`."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    from programs.command import main

    main()
