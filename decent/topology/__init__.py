"""Graphs of workers, with a rate of exchanges for each edge.

The package needs only numpy. networkx, scipy (for large graphs) and cvxpy (for optimal rates) are
imported by the functions that use them.
"""

from decent.topology.capacity import recommended_rate
from decent.topology.edges import Edge
from decent.topology.families import families, family
from decent.topology.files import from_matrix, from_networkx, get, load, save, to_networkx
from decent.topology.graph import Link, Topology
from decent.topology.optimize import Optimum, exchanges_needed, optimize
from decent.topology.varying import Varying

__all__ = [
    "Edge",
    "Link",
    "Optimum",
    "Topology",
    "Varying",
    "exchanges_needed",
    "families",
    "family",
    "from_matrix",
    "from_networkx",
    "get",
    "load",
    "optimize",
    "recommended_rate",
    "save",
    "to_networkx",
]
