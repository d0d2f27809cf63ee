"""The global mean over all workers that are alive, along a tree."""
