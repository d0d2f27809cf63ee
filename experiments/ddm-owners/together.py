"""The script of a run in which each worker trains the one adapter on its owner's pictures."""

import json
import sys
from pathlib import Path

import decent
from decent.experts.owners.base import BasePipeline
from decent.experts.owners.learning import LoraTrainingOptions, train_lora_expert

base, precision, lesson, out, *folders = sys.argv[1:]
own = folders[decent.world().me]
train_lora_expert(
    own,
    BasePipeline(base, precision=precision),
    Path(out),
    LoraTrainingOptions(**json.loads(lesson)),
)
