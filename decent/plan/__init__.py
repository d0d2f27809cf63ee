"""`decent plan`: measure a machine, its links and a script, and estimate what a run needs."""
