"""Run decent next to torchft, hivemind and DDP: `python experiments/rivals --help`. Needs root."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    from experiments.rivals.command import main

    main()
