"""Run parts of the race: `python experiments/race --help`."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    from race.command import main

    main()
