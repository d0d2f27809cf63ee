"""Describes the topology for the summary of a run."""

from decent.files.records import TopologySummary
from decent.topology.graph import Topology

MOST_FOR_CHI_2 = 2000
"""χ₂ of a larger topology takes too long to compute"""


def summarise_topology(name: str, topology: Topology) -> TopologySummary:
    """Return the size, spectral constants and traffic of `topology`, for the run's summary."""
    return {
        "name": name,
        "family": topology.family,
        "n": topology.n,
        "edges": len(topology.edges),
        "chi_1": topology.chi_1,
        "chi_2": topology.chi_2 if topology.n <= MOST_FOR_CHI_2 else None,
        "models_per_step": topology.models_per_worker(),
    }
