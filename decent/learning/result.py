"""What each worker leaves at the end of a run, real or simulated: models and `result.json`.

A worker saves its own model, takes part in the merged one, and writes `result.json`. There `ended`
says how far it came: "training" (merge() was not called), "merging" (merge() did not return),
"merged", or "apart" if models are not merged. `merged_among` lists the merged workers; it is empty
until the merge has returned them.

The metadata of a merged model list its workers as JSON, under `decent.among`. The result of the
largest set of workers is the run's `merged.safetensors`. Any other result is saved next to it, with
a name made from its set (see `decent.merge.sets`), and never replaces one of more workers.
"""

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, cast

from torch import nn

from decent.config import MergeTable
from decent.errors import DeclaredDead, ModelError, describe_exception
from decent.files import digests
from decent.files.records import WorkerResult
from decent.files.run_folder import MERGED, PRETRAINED, RunFolder
from decent.files.worker_log import say
from decent.files.writing import folder_lock, is_disk_full, write_stored
from decent.merge import average, sets
from decent.model import peft_models
from decent.model.buffers import Mean, WeightedModel, merge_buffers
from decent.model.frozen import FrozenParameters
from decent.model.model_file import load_metadata, parameter_order, save_run_model
from decent.model.pretrained import save_as_pretrained
from decent.model.run_adapters import NEGLIGIBLE
from decent.model.vector import check_finite, learnable_parameters
from decent.system import files

AMONG = "decent.among"
"""metadata of a merged model: the ids of its workers"""
ADAPTERS = "decent.adapters"
"""metadata: how adapters were merged, unless the model has the means of their factors"""


class ResultWriter:
    """Collects and writes the result of one worker."""

    def __init__(
        self,
        me: int,
        folder: Path | None,
        planned: int | None = None,
        metrics: dict[str, float] | None = None,
        parameters: Sequence[nn.Parameter] = (),
        here: Sequence[int] = (),
        frozen: FrozenParameters | None = None,
        is_attached: bool = False,
    ) -> None:
        """Prepare the result of worker `me` in the run's `folder`; with None, nothing is written.

        `planned` is the number of steps, and `metrics` are measures of this worker's own model so
        far. `parameters` are those of the flat vector, in order; by default the model's learnable
        ones. `here` are the workers that use this folder, by default all. This worker's own model
        is saved without the `frozen` parameters. `is_attached` is true for a script without a
        `Gossip`; the merged model then lacks the base of an adapter too.
        """
        self.ended = "training"
        self.among: list[int] = []
        self._me = me
        self._folder = folder
        self._parameters = parameters
        self._here = here
        self._frozen = frozen
        self._is_attached = is_attached
        self._metrics = {} if metrics is None else metrics
        self._measured_at: dict[str, int | None] = dict.fromkeys(self._metrics)
        self._merged_metrics: dict[str, float] = {}
        self._result: WorkerResult = {"id": me, "planned": planned}
        self._unwritten = set[str]()
        self._only_initial = set[str]()  # own measures that were not repeated after a step

    @property
    def _own_model_path(self) -> Path:
        assert self._folder is not None
        return RunFolder(self._folder).worker(self._me).model

    def add_fields(self, **fields: Any) -> None:
        """Add fields to result.json."""
        self._result |= cast(WorkerResult, fields)

    def record_current_metrics(self, **metrics: float) -> None:
        """Record evaluation metrics for the current model, which is the local or the merged one."""
        self.record_metrics(metrics, self.ended == "merged")

    def record_metrics(self, metrics: Mapping[str, float], is_merged: bool) -> None:
        """Record metrics of the merged model if `is_merged`, otherwise of the local model."""
        if is_merged:
            self._merged_metrics.update(metrics)
            for name in self._only_initial & metrics.keys():  # they would pass for trained ones
                del self._metrics[name]
        else:
            self._metrics.update(metrics)
        self._only_initial -= metrics.keys()

    def record_step(self, names: Collection[str], step: int | None) -> None:
        """Record at which step these metrics of the local model were measured, if that is known."""
        self._measured_at |= dict.fromkeys(names, step)

    def record_initial(self, metrics: Mapping[str, float]) -> None:
        """Mark these metrics as measured before the first training step."""
        self._only_initial |= metrics.keys()
        self.add_fields(initial={**self._result.get("initial", {}), **metrics})

    def add_notice(self, text: str) -> None:
        """Add a warning to the run's summary, unless it is there already."""
        self.add_fields(notices=[*dict.fromkeys([*self._result.get("notices", []), text])])

    def begin_merge(self, model: nn.Module, steps: int, save: bool = True) -> None:
        """Record that the final merge begins; with `save`, write this worker's unmerged `model`.

        Raises ModelError if it is called twice.
        """
        if self.ended != "training":
            raise ModelError(
                "merge() was called twice, but a run has only one merge",
                remedy="use mean() to average other values",
            )
        self.ended = "merging"
        if save:
            self.save_own_model(model, steps)

    def save_own_model(self, model: nn.Module, steps: int) -> None:
        if self._folder is None:
            return
        path = self._own_model_path
        metadata = {
            "steps": str(steps),
            "decent.worker": str(self._me),
        } | self._parameter_order_metadata(model)
        without = () if self._frozen is None else self._frozen.unchanged().keys()
        self.add_fields(saved=False)
        with self._tolerating_write_errors(path):
            self._save_in_place_of_own_model(
                partial(save_run_model, path, model, metadata, without)
            )
            self.add_fields(saved=True)

    def save_unmerged_model(self, model: nn.Module, steps: int, whole: bool = True) -> None:
        """Save the model of a worker that ends without a merge, or print why that is impossible.

        `whole` tells whether all parameters are in this process. If this worker is part of the
        merged model already, the model that it saved then is kept.
        """
        if self._folder is None or self._me in (read_merged_workers(self._folder) or []):
            return
        try:
            if not whole:  # the other processes would have to help, and may have ended
                raise ModelError("the model is sharded across the processes of this worker")
            for name, parameter in learnable_parameters(model).items():
                check_finite(name, parameter)
            self.save_own_model(model, steps)
        except Exception as error:  # the error that ended the script may have damaged the model
            say(f"the model was not saved: {describe_exception(error)}")

    def _parameter_order_metadata(self, model: nn.Module) -> dict[str, str]:
        return parameter_order(model, self._parameters) if self._parameters else {}

    def set_merged(self, among: list[int], apart: bool = False) -> None:
        """Record which workers were merged, or with `apart`, that each keeps its own model."""
        self.among = among
        self.ended = "apart" if apart else "merged"

    def finish_merge(
        self,
        replicas: Sequence[WeightedModel],
        table: MergeTable,
        mean: Mean = average,
        factors_off: float | None = None,
    ) -> dict[str, Any]:
        """Merge the buffers of `replicas`, and save the merged model.

        The replicas in this process, this worker's first, have the merged parameters already. In
        each folder the lowest of the merged workers writes the file. Returns the report of
        `merge_buffers`. It also has the adapters, if `factors_off` says how far the mean of their
        factors was off.
        """
        report = merge_buffers(replicas, table, mean, len(self.among))
        if factors_off is not None:
            report["adapters"] = {"policy": "mean of their changes", "factors_off": factors_off}
        self.add_fields(buffers=report)
        here = [worker for worker in self.among if not self._here or worker in self._here]
        if self._folder is not None and self._me == min(here, default=self._me):
            with self._tolerating_write_errors(RunFolder(self._folder).merged):
                model = replicas[0].model
                metadata = self._parameter_order_metadata(model)
                if factors_off is not None and factors_off > NEGLIGIBLE:
                    metadata[ADAPTERS] = "mean of their changes"
                base = self._base_weights_to_omit(model)
                save = partial(save_merged_model, self._folder, model, self.among, metadata, base)
                if self._save_in_place_of_own_model(save):
                    self._unwritten.add(str(self._own_model_path))
                    self.add_fields(saved=False)
        return report

    def _base_weights_to_omit(self, model: nn.Module) -> Collection[str]:
        """Return the names of a peft model's base weights that the merged file can omit."""
        has_adapter = peft_models.find_peft_model(model) is not None
        if self._frozen is None or not (self._is_attached and has_adapter):
            return ()
        return self._frozen.unchanged().keys()

    def _save_in_place_of_own_model(self, save: Callable[[], object]) -> bool:
        """Call `save`; if the disk is full, delete this worker's unmerged model file and retry.

        Returns whether that file was deleted.
        """
        own = self._own_model_path
        try:
            save()
        except OSError as error:
            if not (is_disk_full(error) and own.exists()):
                raise
            digests.remove_with_digest(own)
            save()
            return True
        return False

    def check_included_in_merge(self) -> None:
        """Raise DeclaredDead if the other workers have merged without this one.

        That happens if this process was suspended for so long that its peers declared it dead.
        """
        if self._folder is None or self.among:
            return
        merged = read_merged_workers(self._folder)
        if merged is None:  # the others may have begun their next training
            phase = RunFolder(self._folder).phase(self._result.get("phase", 1))
            merged = read_merged_workers(phase.path)
        if merged and self._me not in merged:
            raise DeclaredDead(
                f"the other workers have merged without worker {self._me}, which did not answer in "
                f"time: {MERGED} is the mean of workers {', '.join(map(str, merged))}"
            )

    def write(self, **fields: Any) -> WorkerResult:
        """Write `workers/<id>/result.json` with further `fields`, and return its content."""
        result: WorkerResult = {
            **self._result,
            "metrics": self._metrics,
            "merged": self._merged_metrics,
            **cast(WorkerResult, fields),
            "ended": self.ended,
            "merged_among": [] if self.ended == "apart" else self.among,
        }
        earlier = {
            name: step
            for name, step in self._measured_at.items()
            if name in self._metrics and step != result.get("steps")
        }
        if earlier:
            result["measured_at"] = earlier
        if self._unwritten:
            result["unwritten"] = sorted(self._unwritten)
        if self._folder is not None:
            path = RunFolder(self._folder).worker(self._me).result
            with self._tolerating_write_errors(path), digests.updating_digest(path):
                write_stored(path, result)
        return result

    @contextmanager
    def _tolerating_write_errors(self, path: Path) -> Iterator[None]:
        """Print and record an error in writing `path`, but go on.

        The models are still in memory, and other workers wait for this one.
        """
        self._unwritten.discard(str(path))
        try:
            yield
        except OSError as error:
            say(f"{path} could not be written: {error.strerror or error}")
            self._unwritten.add(str(path))


def save_merged_model(
    folder: Path,
    model: nn.Module,
    among: list[int],
    metadata: Mapping[str, str] | None = None,
    without: Collection[str] = (),
) -> Path:
    """Save the merged `model` of the workers `among` in the run's folder, and return its path.

    A model with an adapter of peft is saved as peft does, too, and one of transformers or diffusers
    for `from_pretrained`. `without` names the parameters of an adapter's base that are left out.
    """
    files = RunFolder(folder)
    own = folder / sets.result_file_name(among)
    lock: AbstractContextManager[None] = nullcontext()
    if files.workers.is_dir():  # the launcher holds the lock on the run's folder itself
        lock = folder_lock(files.workers, wait=True)
    peft_model = peft_models.find_peft_model(model)
    with lock:
        texts = {**(metadata or {}), AMONG: json.dumps(among)}
        if peft_model is None or without:
            save_run_model(own, model, texts, without)
        else:
            _save_with_adapter(own, peft_model, model, texts)
        existing = read_merged_workers(folder)
        if existing is not None and sets.main_result([existing, among]) != among:
            return own
        if existing is not None and existing != among:
            _rename_with_digest(files.merged, folder / sets.result_file_name(existing))
        merged = _rename_with_digest(own, files.merged)
        if peft_model is not None:
            peft_models.save_adapter(folder, peft_model)
        else:
            save_as_pretrained(folder / PRETRAINED, model, merged)
        return merged


def _save_with_adapter(
    path: Path, peft_model: Any, model: nn.Module, metadata: Mapping[str, str]
) -> None:
    """Save a model that has an adapter.

    If its base can be loaded again, the file has only what was trained. Otherwise it has the whole
    model with the adapter applied, which the libraries open like any other.
    """
    if peft_models.base_name(peft_model):
        save_run_model(path, model, metadata, without=FrozenParameters(model).unchanged().keys())
        return
    applied = peft_models.apply_adapter(peft_model)
    if applied is None:
        save_run_model(path, model, metadata)
    else:
        save_run_model(path, applied, {**metadata, ADAPTERS: "applied"})


def read_merged_workers(folder: Path) -> list[int] | None:
    """Return the workers whose mean is the run's `merged.safetensors`.

    None means that there is no such file, and an empty list that it does not name its workers.
    """
    path = RunFolder(folder).merged
    if not path.exists():
        return None
    try:
        among = json.loads(load_metadata(path).get(AMONG, "[]"))
    except ModelError, ValueError:
        return [] if path.exists() else None
    return (
        [worker for worker in among if isinstance(worker, int)] if isinstance(among, list) else []
    )


def _rename_with_digest(path: Path, new_path: Path) -> Path:
    """Rename a file, and write its digest under the new name."""
    digests.digest_path(path).unlink(missing_ok=True)
    with digests.updating_digest(new_path):
        files.replace(path, new_path)
    return new_path
