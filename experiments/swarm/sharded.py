"""The training of `sleeping.py`, with a `Gossip` and `decent.shard`."""

from sleeping import BATCH, data, model, optimizer, step
from torch.utils.data import DataLoader

import decent

loader = decent.shard(DataLoader(data, BATCH // decent.world().n, shuffle=True))
with decent.Gossip(model, optimizer, steps=len(loader)) as gossip:
    for batch in loader:
        step(*batch)
        gossip.step()
