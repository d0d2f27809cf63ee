"""Train a cell with decent's workers in virtual time."""

from collections.abc import Sequence

import virtual_workers
from sites.clothes import Cell, Score, accuracy_of, make_sites

from decent.model.vector import Layout


def in_step(cell: Cell, seed: int, words: Sequence[str] = ()) -> Score:
    """Train sites that go through their passes together."""
    sites = make_sites(cell, seed)
    lengths = [site.length for site in sites]
    samples = [site.samples for site in sites]
    steps = max(lengths)
    outcome = virtual_workers.train(
        sites,
        ["work.data=private", *words],
        steps=steps,
        bits=cell.bits,
        seed=seed,
        shapes=Layout.of(sites[0].model).shapes,
        pieces=2,
        merges_whole=False,
        lengths=lengths,
        samples=samples,
    )
    bits = 8 * outcome.bytes_sent / (len(sites) * sites[0].vector.size * steps)
    return Score(accuracy_of(cell, outcome.model, sites, samples), bits)
