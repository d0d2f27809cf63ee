"""Decide which samples a worker reads, and remember its position for a restart."""
