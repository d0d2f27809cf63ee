"""One thread: these models are too small for more, and tests run beside each other."""

from pathlib import Path
from typing import Any

import torch

from decent.experts.folder import partition, store
from decent.experts.model import networks, settings

torch.set_num_threads(1)
Network = tuple[str, dict[str, Any]]
SMALL: Network = ("mlp", {"width": 8, "depth": 1})


def ensemble(
    folder: Path,
    *overrides: str,
    classes: int = 0,
    expert: Network = SMALL,
    router: Network = SMALL,
) -> Path:
    """Three experts of digits and a router, their weights drawn; in a folder as if trained."""
    given = ["data.source=digits", "data.latent=pca:6", "sampling.steps=5", *overrides]
    given += ["partition.experts=3", "partition.fine=12", "partition.features=pca:6"]
    partition.partition(settings.load(None, given), folder)
    shape = store.load_latent(folder / store.LATENT).shape
    for name in (*map(store.expert_name, range(3)), store.ROUTER):
        network, options = router if name == store.ROUTER else expert
        outputs = 3 if name == store.ROUTER else None
        module = networks.build_network(network, shape, classes, outputs, **options)
        with torch.no_grad():
            for parameter in module.parameters():
                parameter.normal_(0, 0.2)
        record = store.NetworkRecord(network, shape, classes, outputs, options)
        store.save(folder / name, module, record)
    return folder
