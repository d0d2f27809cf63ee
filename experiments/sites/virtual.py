"""Train a cell with decent's workers in virtual time, using the checkout that is on the path."""

from collections.abc import Sequence
from typing import Any

import virtual_workers
from msgspec.structs import replace
from sites.clothes import Cell, Score, Site, accuracy_of, make_sites

from decent.model.vector import Layout
from decent.worker import Worker


def in_step(cell: Cell, seed: int, words: Sequence[str] = ()) -> Score:
    """Train with this checkout, in which the sites go through their passes together."""
    sites = make_sites(cell, seed)
    lengths = [site.length for site in sites]
    samples = [site.samples for site in sites]
    return _train(cell, seed, sites, words, samples, lengths=lengths, samples=samples)


def released(cell: Cell, seed: int) -> Score:
    """Train with ef54d4cb as it runs an unchanged script.

    No site waits or skips steps. Each goes to the merge after its last one, with the weight 1.
    """
    sites = make_sites(cell, seed)

    def plan_own_steps(worker: Worker) -> None:
        progress = worker.run_progress
        worker.steps = sites[worker.me].length
        progress.training = replace(progress.training, planned=worker.steps)

    weights = [1] * len(sites)
    return _train(cell, seed, sites, ["work.shared=false"], weights, before_step=plan_own_steps)


def _train(
    cell: Cell,
    seed: int,
    sites: Sequence[Site],
    words: Sequence[str],
    weights: Sequence[float],
    **options: Any,
) -> Score:
    steps = max(site.length for site in sites)
    outcome = virtual_workers.train(
        sites,
        ["work.data=private", *words],
        steps=steps,
        bits=cell.bits,
        seed=seed,
        shapes=Layout.of(sites[0].model).shapes,
        pieces=2,
        merges_whole=False,
        **options,
    )
    bits = 8 * outcome.bytes_sent / (len(sites) * sites[0].vector.size * steps)
    return Score(accuracy_of(cell, outcome.model, sites, weights), bits)
