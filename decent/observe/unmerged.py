"""Tell users what to do with models that workers have saved, but that were not merged.

A worker whose script ends without `gossip.merge()` leaves its own model in the run folder. The
launcher's outcome names these workers in `saved`, and the run folder in `folder`.
"""

from collections.abc import Sequence
from pathlib import Path

from decent.files.records import Outcome
from decent.files.run_folder import RunFolder
from decent.observe.formatting import format_workers
from decent.system import shell


def how_to_merge(outcome: Outcome, apart: bool = False) -> str | None:
    """Return a message that says why models were not merged, and the command that merges them.

    With a single model, it says where that is. Returns None if all models were merged, or if
    `apart` is true: workers are not to be merged.
    """
    results = {result["id"]: result for result in outcome.get("results") or []}
    saved = [me for me in outcome.get("saved") or [] if results[me].get("ended") != "left"]
    merged = {me for result in results.values() for me in result.get("merged_among") or []}
    unmerged = [me for me in saved if me not in merged and not results[me].get("merged_among")]
    if apart or not unmerged or outcome.get("interrupted"):
        return None
    failed = {fault["worker"] for fault in outcome.get("faults") or []}
    forgot = [me for me in unmerged if results[me].get("ended") == "training" and me not in failed]
    if forgot:
        why = f"{format_workers(forgot)} did not call gossip.merge() after training"
    else:
        why = f"{format_workers(unmerged)} ended before the merge"
    elsewhere = [me for me in results if results[me].get("saved") and me not in saved]
    if elsewhere:
        others = format_workers(elsewhere)
        why += f"; the models of {others} are in the run folders on other machines"
    folder = Path(outcome["folder"])
    if len(saved) == 1:
        return f"{why}. The model is saved in {RunFolder(folder).worker(saved[0]).model}"
    weights = [results[me].get("weight") or 1.0 for me in saved]
    return f"{why}. To merge the saved models now, run: {_merge_command(folder, saved, weights)}"


def _merge_command(folder: Path, saved: Sequence[int], weights: Sequence[float]) -> str:
    """Return the shell command that merges the models of these workers.

    The merged model goes next to the run folder, which holds only what the run itself has written.
    """
    out = shell.quote(f"{folder}-merged.safetensors")
    files = [RunFolder(folder).worker(me).model for me in saved]
    if len({*weights}) == 1:
        models = f"{shell.quote(str(folder))}/workers/*/{files[0].name}"
        return f"decent merge {models} -o {out}"
    models = " ".join(shell.quote(str(file)) for file in files)
    return f"decent merge {models} -o {out} --weights {','.join(f'{w:g}' for w in weights)}"
