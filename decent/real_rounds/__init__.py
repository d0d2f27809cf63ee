"""Runs the round-based methods of `decent.simulation.rounds` between real processes."""
