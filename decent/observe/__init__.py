"""Show a run to users: its live view, its summary, and tables of the results.

This package does not know how a run is carried out. It takes the dictionaries that the launcher and
the simulation return, and makes dictionaries or rich renderables of them.
"""

from decent.observe.summary import summarise

__all__ = ["summarise"]
