"""Upgrade old checkpoints of a worker's communication state.

Format 1 was a safetensors file, `*.gossip.safetensors`, with no digest beside it. Each array had
the name of its place in the tree, and the rest stood as MessagePack under `tree`. Since format 2 it
is `*.gossip.npz`, and the tree is laid out by the parts of a worker.

The accounts of the ledger are not carried over from format 1: they are sums over other random signs
than today's. A resumed worker begins a new ledger, and `answered` tells them what it has mixed
already.

Since format 4, means have the reports of their worker and the verdict on them. Later formats have
added further keys. Since format 9, gossip divides a model with wide matrices into other pieces.
"""

import math
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

Tree = dict[str, Any]
SUFFIX = ".gossip.safetensors"
"""the suffix of a checkpoint in format 1"""
ARRAY = "array at"
"""the key of an array's name, where the array belongs"""
SLOTS = "array", "times", "resting", "systems", "which"
METER = "_time", "_seen", "_expected"
EXCHANGE = "seq", "mix", "mixed", "squared", "declined"


def in_format_1(path: Path) -> Path:
    """Return where format 1 would have written the checkpoint that now belongs at `path`."""
    return path.with_name(path.name.partition(".")[0] + SUFFIX)


def read_format_1(path: Path) -> Tree:
    """Read a checkpoint of format 1 as nested dicts with NumPy arrays."""
    import msgspec
    from safetensors.numpy import load_file

    arrays = load_file(path)
    plain = msgspec.msgpack.decode(arrays.pop("tree").tobytes(), strict=False)
    tree: Tree = _resolve_array_references(plain, arrays)
    return tree


def _resolve_array_references(value: Any, arrays: Tree) -> Any:
    if isinstance(value, list):
        return [_resolve_array_references(each, arrays) for each in value]
    if not isinstance(value, dict):
        return value
    if ARRAY in value:
        return arrays[value[ARRAY]]
    return {key: _resolve_array_references(each, arrays) for key, each in value.items()}


def from_8(tree: Tree) -> Tree:
    """Upgrade from format 8: add the forks of the common model, and the latest requested mean."""
    if _has_continuous_means(tree):
        workers = len(tree["peers"]) + 1
        return _with_defaults(tree, "means", {"forks": [0] * workers, "catches up": False})
    if "means" in tree:
        return _with_defaults(tree, "means", {"called_at_request": tree["means"]["_called"]})
    return tree


def from_7(tree: Tree) -> Tree:
    """Upgrade from format 7: add the values for a user's schedule, and the edges' generations."""
    if "edges" in tree["exchanges"]:
        tree = _with_defaults(tree, "exchanges", {"generations": {}})
    if "progress" in tree:
        tree = _with_defaults(tree, "progress", {"values": {}})
    return tree


def from_5(tree: Tree) -> Tree:
    """Upgrade from format 5: the default method had no dense code, and held no updates."""
    if not _has_continuous_means(tree):
        return tree
    return _with_defaults(tree, "means", {"dense pieces": False, "held": []})


def from_4(tree: Tree) -> Tree:
    """Upgrade from format 4: the default method had no drift correction, and no collectors."""
    if not _has_continuous_means(tree):
        return tree
    return _with_defaults(tree, "means", {"drifts": False, "aside": [], "proposed": [], "sums": []})


def _has_continuous_means(tree: Tree) -> bool:
    return "common" in tree.get("means", {})


def _with_defaults(tree: Tree, part: str, defaults: Tree) -> Tree:
    """Return `tree` with `defaults` for the keys that this `part` lacks."""
    return {**tree, part: defaults | tree[part]}


def edge_in_pieces(edge: Tree, spans: Sequence[slice]) -> Tree:
    """Return the stored state of a gossip `edge`, with its vector z divided into these `spans`.

    This is no part of `from_8`, because the pieces follow from the model's shapes, which a
    checkpoint lacks. Open exchanges are dropped if the pieces differ; the ends then repair z.
    """
    import numpy as np

    sizes = [values.size for values in edge["z"]]
    if sizes == [span.stop - span.start for span in spans]:
        return edge
    z = np.concatenate(edge["z"])
    # A piece has a distance while its z approaches the models, and must not be mixed until then.
    is_unsettled = np.repeat([distance is not None for *_, distance, _ in edge["pieces"]], sizes)
    distances = [math.inf if is_unsettled[span].any() else None for span in spans]
    return {
        **edge,
        "z": [z[span].copy() for span in spans],
        "pieces": [[0, None, None, distance, 0.0] for distance in distances],
    }


def from_3(tree: Tree) -> Tree:
    """Upgrade from format 3: add empty outlier reports to the unfinished global averages."""
    if "means" not in tree:
        return tree
    parts = [{"report": None, "verdict": {}, **each} for each in tree["means"]["parts"]]
    return {**tree, "means": {"changes": None, **tree["means"], "parts": parts}}


def from_1(tree: Tree) -> Tree:
    """Upgrade from format 1: group the state by component, and drop the audit's running sums."""
    if "exchanges" in tree:
        return tree
    clock = {"steps": tree["clock"]["steps"], "step_s": tree["clock"]["step_s"] or 0.0}
    meter = {name: tree["meter"][name] for name in METER}
    agreed: dict[int, Tree] = {}
    for peer, chunk, values in tree["coder"]["agreed"]:
        agreed.setdefault(peer, {})[chunk] = values
    mixing = {"_agreed": agreed, "_lost": tree["coder"]["lost"], "_norm": tree["coder"]["norm"]}
    started = {}
    for peer, exchange in tree["open"].items():
        passed_s = tree["s"] - exchange["started_s"]
        passed = passed_s / clock["step_s"] if clock["step_s"] else 0.0
        started[peer] = _upgrade_exchange(exchange, clock["steps"] - passed, agreed.get(peer, {}))
    return {
        "me": tree["me"],
        "epoch": tree["epoch"],
        "whose": _checkpoint_owner(tree),
        "s": tree["s"],
        "since": tree["since"],
        "cut": tree["cut"],
        "chunk_kib": _chunk_kib(tree["slots"]),
        "clock": clock,
        "slots": {name: tree["slots"][name] for name in SLOTS},
        "agenda": {"made": 0, **tree["agenda"]},
        "stats": tree["stats"],
        "momentum": {"pace": tree["pace"], "meter": {"delay": tree["delay"], **meter}},
        "peers": {peer: _upgrade_peer(each) for peer, each in tree["peers"].items()},
        "exchanges": {"open": started, "mixing": mixing},
        "ledger": {"lines": 0, "answered": _unsettled_chunks(tree)},
        "files": {"trace": tree["files"]["trace"], "books": 0},
    }


def _checkpoint_owner(tree: Tree) -> Tree:
    """Return the fields that identify a format 1 checkpoint, such as worker and model size."""
    array = tree["slots"]["array"]
    return {
        "worker": tree["me"],
        "parameters in the model": array.shape[1],
        "number format": array.dtype.str,
        "neighbours": sorted(tree["peers"]),
        "slots of the dynamics": tree["slots"]["systems"][0]["slots"],
    }


def _chunk_kib(slots: Tree) -> int | None:
    """Infer the chunk size in KiB that format 1 chose automatically for workers on one machine.

    Format 1 aimed at 64 chunks there, later ones at 20. None: another rule gave the size, and still
    gives the same.
    """
    array = slots["array"]
    kib = min(4096, max(512, array[0].nbytes // (64 * 1024)))
    values = kib * 1024 // array.itemsize
    chunks = -(-array.shape[1] // values)
    return kib if 1 < chunks == len(slots["times"]) else None


def _upgrade_peer(peer: Tree) -> Tree:
    """Convert a peer's state from format 1 to 2, which keeps only the payload of cached replies."""
    answers = dict(peer["answers"])
    answers["replies"] = {chunk: payload for chunk, (_, payload) in answers["replies"].items()}
    state = "dead" if peer["dead"] else "expected"
    return {"epoch": peer["epoch"], "seq": peer["seq"], "state": state, "answers": answers}


def _unsettled_chunks(tree: Tree) -> list[Tree]:
    """Return the chunks that this worker has averaged, but the requesting peer may not have yet."""
    return [
        {
            "peer": peer,
            "epochs": [known["epoch"], tree["epoch"]],
            "seq": known["answers"]["seq"],
            "chunks": sorted(known["answers"]["replies"]),
        }
        for peer, known in tree["peers"].items()
        if known["answers"]["replies"]
    ]


def _upgrade_exchange(exchange: Tree, started: float, agreed: Tree) -> Tree:
    """Convert an in-flight exchange from format 1 to 2; it began at the local step `started`."""
    said: dict[int, Tree | None] = {}
    for chunk, flight in exchange["flying"].items():
        if flight["values"] is None:  # the peer was to look for itself
            said[chunk] = None
            continue
        coded = flight["coded"]
        if flight["where"] is not None:
            coded = _encode_topk_payload(flight, agreed[chunk].size)
        said[chunk] = {"values": flight["values"], "where": flight["where"], "coded": coded}
    kept = {name: exchange[name] for name in EXCHANGE}
    line = list(range(exchange["sent"], exchange["chunks"]))
    return {**kept, "started": started, "said": said, "line": line}


def _encode_topk_payload(flight: Tree, size: int) -> Any:
    """Encode an in-flight top-k chunk as later formats do: a deflated bitmap, then the values."""
    import numpy as np

    chosen = np.zeros(size, bool)
    chosen[flight["where"]] = True
    positions = zlib.compress(np.packbits(chosen).tobytes(), 1, wbits=-15)
    return np.frombuffer(positions + flight["values"].tobytes(), np.uint8)
