"""Choose and name the merged models of a run, which has several after a network partition.

A run ends with one result. If the network falls apart there may be several, each of another set of
workers. The run's result is that of the largest set, or of equally large ones that with the lowest
id. Its file is `merged.safetensors`. The other files have their set in the name, so that no result
overwrites another.
"""

import hashlib
from collections.abc import Iterable

from decent.files.run_folder import MERGED

MAX_IDS = 12
"""number of ids that a file name may have"""


def main_result(sets: Iterable[Iterable[int]]) -> list[int]:
    """Return the largest group of merged workers, whose model is the run's result; [] if none."""
    return result_files(sets).get(MERGED, [])


def result_file_name(among: Iterable[int]) -> str:
    """Name the model that a subset of workers has merged, such as `merged-0-2-3.safetensors`."""
    ids = sorted(among)
    name = "-".join(map(str, ids))
    if len(ids) > MAX_IDS:
        digest = hashlib.blake2b(name.encode(), digest_size=4).hexdigest()
        name = f"{len(ids)}-workers-{digest}"
    return f"merged-{name or 'unknown'}.safetensors"


def result_files(sets: Iterable[Iterable[int]]) -> dict[str, list[int]]:
    """Map the file name of each merged model to its workers, the largest group first."""
    distinct = {tuple(sorted(among)) for among in sets} - {()}
    found: dict[str, list[int]] = {}
    for among in sorted(distinct, key=lambda among: (-len(among), among)):
        name = result_file_name(among) if found else MERGED
        found[name] = list(among)
    return found
