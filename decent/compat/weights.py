"""Upgrade old weight files of the networks in an ensemble of experts.

Format 1 stored a router that was trained on balanced batches as the trained network and log π,
which was added to its logits. Now the logits of the network itself are right.
"""

from typing import Any

from decent.errors import ModelError

LOG_PI, INNER, BIAS = "log_prior", "network.", "leave.bias"


def from_1(tensors: dict[str, Any]) -> dict[str, Any]:
    """Upgrade from format 1: fold a router's log prior into the bias of its last layer.

    Raises ModelError for a router that is a user's own network, as its last layer is not known.
    """
    others = tensors.keys() - {LOG_PI}
    if LOG_PI not in tensors or not all(name.startswith(INNER) for name in others):
        return tensors
    inner = {name.removeprefix(INNER): tensor for name, tensor in tensors.items() if name != LOG_PI}
    if BIAS not in inner or inner[BIAS].shape != tensors[LOG_PI].shape:
        raise ModelError(
            "this router was trained by the release 4103461 on balanced batches, and its network "
            "is not one of decent's own",
            remedy="train it again, with `decent experts router DIR --again`, or use that release",
        )
    inner[BIAS] = inner[BIAS] + tensors[LOG_PI]
    return inner
