"""The codes in a few bits that gossip and continuous means share.

coder     encodes and decodes a piece of a model in any code, and chooses factors
common    a model in integers, which stays the same at all workers that add the same updates
dense     one or two bits for every value; numba compiles its loops in `kernels`
factors   a low-rank approximation of each matrix in `tensors`; its loops are in `factor_kernels`
sparse    only the largest values

Models below 131,072 values, and those in float64, use only the sparse code.
"""
