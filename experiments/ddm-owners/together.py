"""The script of a run in which each worker trains the one adapter on its owner's pictures."""

import json
import sys
from pathlib import Path

import decent
from decent.experts.owners.base import Base
from decent.experts.owners.learning import Lesson, learn

base, precision, lesson, out, *folders = sys.argv[1:]
own = folders[decent.world().me]
learn(own, Base(base, precision=precision), Path(out), Lesson(**json.loads(lesson)))
