"""Fine-tune a ResNet with fastai: first its head, then all layers. The argument is the seed."""

import json
import sys
from pathlib import Path

from fastai.vision.all import ImageDataLoaders, accuracy, set_seed, vision_learner

set_seed(int(sys.argv[1]))
loaders = ImageDataLoaders.from_folder("data", valid="test", bs=64, num_workers=0)
learner = vision_learner(loaders, "test_resnet.r160_in1k", metrics=accuracy, path="out")
history = [{"accuracy": learner.validate()[1]}]
learner.fine_tune(2, base_lr=0.02)
history.append({"accuracy": learner.validate()[1]})
learner.save("final")
learner.export()
Path("out/metrics.json").write_text(json.dumps(history))
