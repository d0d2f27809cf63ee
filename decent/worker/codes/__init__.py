"""The codes in a few bits that gossip and continuous means share.

common    a model in integers, which stays the same at all workers that add the same updates
dense     one or two bits for every value
kernels   the loops of the dense code, which numba compiles
sparse    only the largest values

Models below 131,072 values, and those in float64, use only the sparse code.
"""
