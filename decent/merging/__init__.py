"""Merge models that were saved as files: `decent merge`. The operators are in `decent.merge`."""
