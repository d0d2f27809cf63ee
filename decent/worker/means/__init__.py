"""Means over all living workers, along spanning trees.

`reduction` computes one mean, on the `trees`. Its three uses are the periodic means of `intervals`,
the `meetings` in mid-training, and the final merge in `merges`.
"""
