"""Find how many samples the batch norm layers of a model need in each part of a batch.

A layer's statistics are noisier on a part. That matters little if it averages over the positions of
an image. But a *flat* layer, as after pooling, has only one value of each sample for a channel. Two
of them in fastai's head cost nine points of accuracy on 32 samples, compared with 64.
"""

from torch import Tensor

from decent.user_scripts.losses.graph import GraphTensor, is_compiled, walk

LEAST_FOR_NORM = 8
LEAST_FOR_FLAT_NORM = 64
"""samples in a part"""


def has_flat_norm(loss: Tensor, size: int) -> bool:
    """Return whether a `loss` on `size` samples may depend on a flat layer in training mode."""
    for edge in walk(GraphTensor.of(loss)):
        if is_compiled(edge.node):  # which hides its layers
            return True
        # Private, like the names in `graph`. Without it, a frozen layer counts too.
        if "BatchNorm" in edge.node.name() and getattr(edge.node, "_saved_training", True):
            output = GraphTensor(edge.node)
            if len(output.shape) > 1 and output.size <= size * output.shape[1]:
                return True
    return False
