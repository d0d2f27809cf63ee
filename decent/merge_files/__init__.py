"""Merge saved models and adapters for `decent merge`, with the operators of `decent.merge`."""
