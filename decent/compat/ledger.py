"""Upgrade old versions of `workers/<id>/ledger.jsonl`, the audit log of a worker's state.

Format 1 differs in four lines:

    opened      lists `kept` as pairs of a chunk and how many of its values, the first, are in
                account; says how many `chunks` there are, and not their size, nor the seed
    exchange    has the sums over whole chunks in `moved`; in `kept` those over the values in
                account, for each chunk of which that is a part
    in flight   the same chunks
    balance     has a basis of the conserved combinations, where format 2 has the projection

The probes of chunks of up to DENSE values had each sign drawn by itself.

Where a part of chunk c is in account, chunk c has the sums over that part in format 2, and chunk
WHOLE + c those over all of it, so that the two ends of an exchange are compared in all values.
"""

from typing import Any

import numpy as np

DENSE = 16_384
WHOLE = 1_000_000
"""more than any model has chunks"""

Line = dict[str, Any]


def from_1(line: Line) -> Line:
    """Convert a line of a ledger from format 1 to format 2."""
    match line:
        case {"event": "opened", "chunks": _}:
            kept = [chunk for chunk, _ in line["kept"]]
            return line | {"kept": kept, "chunk": _infer_chunk_size(line), "dense": DENSE}
        case {"event": "exchange", "kept": kept}:
            moved = dict(zip(line["chunks"], line["moved"], strict=True))
            for chunk, part in kept:
                moved[WHOLE + chunk] = moved[chunk]
                moved[chunk] = part
            return line | {"chunks": list(moved), "moved": list(moved.values())}
        case {"event": "in flight", "chunks": chunks}:
            return line | {"chunks": [*chunks, *(WHOLE + chunk for chunk in chunks)]}
        case {"event": "balance", "conserved": basis, "held": held} if len(basis) < len(held):
            return line | {"conserved": _projection_matrix(basis, len(held))}
    return line


def _infer_chunk_size(opened: Line) -> int | None:
    """Infer the values per chunk from the header line of an old audit log; None if impossible."""
    values, chunks = opened["values"], opened["chunks"]
    if chunks == 1:
        return int(values)
    if len(opened["kept"]) == chunks:
        return int(max(length for _, length in opened["kept"]))
    number_bytes = 4 if opened["eps"] > 1e-10 else 8
    kib = min(4096, max(512, values * number_bytes // (64 * 1024)))
    size = kib * 1024 // number_bytes
    return size if -(-values // size) == chunks else None


def _projection_matrix(basis: list[list[float]], slots: int) -> list[list[float]]:
    """Return the matrix [slots, slots] that projects onto the rows of `basis`."""
    rows = np.array(basis, np.float64).reshape(-1, slots)
    found: list[list[float]] = (np.linalg.pinv(rows) @ rows).tolist()
    return found
