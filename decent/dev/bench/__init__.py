"""Benchmarks for `decent dev bench`, which print medians and ratios to a baseline."""
