"""The loops of the code in factors (see `codes.factors`), compiled as those of `kernels` are.

Each makes one pass over the rows `first` to `end` of a matrix, and does all its work on a row while
that is in the cache. It takes four rows and four components at once, so that each value that it
loads is used four times. For such thin products, that is about twice as fast as BLAS.
"""

import numba
import numpy as np
from numba import float32, int8, int32, int64

from decent.worker.codes.dense import LINE
from decent.worker.codes.kernels import FLOATS, compiled, read_only
from decent.worker.slots import Array

MATRIX = float32[:, ::1]
FACTOR = numba.types.Array(int8, 2, "C", readonly=True)
PRODUCT = numba.types.Tuple((read_only(int8), FACTOR, FACTOR, float32, float32))
Product = tuple[Array, Array, Array, np.float32, np.float32]
"""the weights, the left and the right factor, and their scales for integers and for floats"""
Four = tuple[np.float32, np.float32, np.float32, np.float32]


@compiled(may_fuse=True)
def _column(rows: Array, k: int) -> Four:
    return rows[0, k], rows[1, k], rows[2, k], rows[3, k]


@compiled(may_fuse=True)
def _dot(a: Four, b: Four) -> np.float32:
    return a[0] * b[0] + a[1] * b[1] + a[2] * b[2] + a[3] * b[3]


@compiled(may_fuse=True)
def _plus(a: Four, factor: np.float32, b: Four) -> Four:
    return a[0] + factor * b[0], a[1] + factor * b[1], a[2] + factor * b[2], a[3] + factor * b[3]


@compiled(may_fuse=True)
def _add_product(a: Four, b: Four, c: Four, d: Four, rows: Array, out: Array) -> None:
    """Add the product of the matrix with the rows a to d and of four `rows` to `out`."""
    for k in range(rows.shape[1]):
        column = _column(rows, k)
        out[0, k] += _dot(a, column)
        out[1, k] += _dot(b, column)
        out[2, k] += _dot(c, column)
        out[3, k] += _dot(d, column)


@compiled(())
def zeros(rows: int, columns: int) -> Array:
    """Return a matrix that begins with a line of the cache. Its rows are filled up to fours."""
    rows += -rows % 4
    memory = np.zeros(rows * columns + LINE // 4, np.float32)
    start = -np.int64(memory.ctypes.data) % LINE // 4
    return memory[start : start + rows * columns].reshape(rows, columns)


@compiled((MATRIX, MATRIX, MATRIX, MATRIX), may_fuse=True)
def iterate(first: int, end: int, matrix: Array, basis: Array, left: Array, right: Array) -> None:
    """Set `left` to basis·matrixᵀ, and add left·matrix to `right`. Their rows come in fours."""
    columns = matrix.shape[1]
    nothing = np.float32(0)
    for row in range(first, end, 4):
        rows = matrix[row : row + 4]
        count = min(4, end - row)
        if count < 4:
            rows = zeros(4, columns)
            for k in range(count * columns):
                rows[k // columns, k % columns] = matrix[row + k // columns, k % columns]
        for at in range(0, len(basis), 4):
            directions = basis[at : at + 4]
            a = b = c = d = (nothing, nothing, nothing, nothing)
            for k in range(columns):
                column = _column(rows, k)
                a = _plus(a, directions[0, k], column)
                b = _plus(b, directions[1, k], column)
                c = _plus(c, directions[2, k], column)
                d = _plus(d, directions[3, k], column)
            _add_product(a, b, c, d, rows, right[at : at + 4])
            for component, found in enumerate((a, b, c, d)):
                for k in range(count):
                    left[at + component, row + k] = found[k]


@compiled((read_only(int8), FACTOR))
def _as_floats(rank: int, columns: int, weights: Array, factor: Array) -> Array:
    """Return a `factor` with so many `columns`, times its `weights` unless these are empty."""
    floats = zeros(rank, columns)
    for component in range(rank):
        weight = np.float32(weights[component] if len(weights) else 1)
        for k in range(factor.shape[1]):
            floats[component, k] = weight * np.float32(factor[component, k])
    return floats


@compiled((MATRIX, MATRIX, MATRIX), may_fuse=True)
def _multiply(row: int, rank: int, left: Array, right: Array, out: Array) -> None:
    """Set `out` to four rows of leftᵀ·right, from `row` on. All its sums are exact integers."""
    flat = out.ravel()
    for k in range(len(flat) if rank else 0):
        flat[k] = 0
    for at in range(0, rank, 4):
        of = left[at : at + 4]
        a, b = _column(of, row), _column(of, row + 1)
        c, d = _column(of, row + 2), _column(of, row + 3)
        _add_product(a, b, c, d, right[at : at + 4], out)


@compiled(*[(kind[::1], FLOATS, PRODUCT, PRODUCT) for kind in (int32, int64)], may_reorder=False)
def add(first: int, end: int, integers: Array, floats: Array, one: Product, other: Product) -> None:
    """Add two scaled products to `floats`, and each rounded to `integers`.

    These begin at the row `first`. Either of them may be empty, and a product may have the rank 0.
    """
    kind = integers.dtype.type
    weights, left, right, to_integer, to_float = one
    other_weights, other_left, other_right, other_to_integer, other_to_float = other
    rank, other_rank = len(weights), len(other_weights)
    rows, columns = left.shape[1] + 3, right.shape[1]
    p_left = _as_floats(rank, rows, weights, left)
    p_right = _as_floats(rank, columns, weights[:0], right)
    q_left = _as_floats(other_rank, rows, other_weights, other_left)
    q_right = _as_floats(other_rank, columns, weights[:0], other_right)
    p_rows, q_rows = zeros(4, columns), zeros(4, columns)
    p, q = p_rows.ravel(), q_rows.ravel()
    for row in range(first, end, 4):
        _multiply(row, rank, p_left, p_right, p_rows)
        _multiply(row, other_rank, q_left, q_right, q_rows)
        start = (row - first) * columns
        whole = integers[start : start + 4 * columns]
        for k in range(len(whole)):
            whole[k] += kind(np.rint(p[k] * to_integer)) + kind(np.rint(q[k] * other_to_integer))
        section = floats[start : start + 4 * columns]
        for k in range(len(section)):
            section[k] += p[k] * to_float + q[k] * other_to_float
