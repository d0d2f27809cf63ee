"""One thread: these models are too small for more, and tests run beside each other."""

import torch

torch.set_num_threads(1)
