"""The state machine of one launcher in a run on several machines. It does no I/O.

Nothing here reads a clock, a file or a socket. `launcher.driver` passes in time and messages, and
carries out the actions that come back. Tests do the same in virtual time. Begin with `decisions`.

A run has generations. Its machines need not be there at the same time, so they cannot always resume
from one consistent cut. One starts from its own checkpoint, under a new name on the wire. Others
resume with it if they have a checkpoint of the same moment, which only `decent worker` tries. The
rest read its model like workers that join. If two generations meet, the one with less training
restarts. Training is the longest chain of steps that leads to a model, counted as by a Lamport
clock (`lineage.py`); no machine compares its clock with another's. That is decided by launchers, so
it works for every method.
"""
