"""Makes all workers begin with the same model, also if each script has built its own.

Worker 0 publishes a description of its initial model, which the other workers compare with theirs:

- Names and shapes must be equal. Scripts may differ between bfloat16, float16 and float32.
- Learnable parameters that differ are replaced by a neighbour's before anything is exchanged, and
  so by those of worker 0 (unless `init = "own"`). Those from a later checkpoint of the script's own
  stay, and replace the others'.
- Buffers and frozen parameters never learn, so nothing would make them equal later. Small ones,
  such as random features, are published too, and replace those that differ. If a large one differs,
  such as the frozen base of an adapter, the workers have loaded different files: that is an error.
  In another precision, such as float16 for bfloat16, a sample of its values has to be nearly equal.
  That includes values that were loaded in another precision, and then widened to float32.
  Weights that one of the two has quantised or offloaded are not compared.
"""

import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, NotRequired, TypedDict

import torch
from torch import Tensor, nn

from decent.errors import ModelError
from decent.files.digests import digest_of
from decent.files.run_folder import RunFolder
from decent.files.worker_log import say
from decent.files.writing import read_json, write_stored
from decent.learning.disagreement import TrainingSetup, compare_setups, refuse_other_settings
from decent.model import buffers
from decent.model.frozen import quantised_or_offloaded_names
from decent.model.inventory import ParameterInventory
from decent.model.memory import digest_tensors, local_shard
from decent.model.modules import without_wrapper_prefix
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.world import World

SMALL = 1 << 16
"""bytes of a tensor that is published itself, and not only its digest"""
PUBLISHED = 1 << 20
"""bytes of all of these together"""
SAMPLE = 16
"""values of each tensor that are published for workers that have it in another precision"""
ROUNDING, LEAST = 2**-7, 2**-20
"""by how much those may differ: relatively, and where float16 underflows"""
TILE = 1 << 18
"""values that are converted to another precision at a time"""


class FixedTensor(TypedDict):
    """A buffer or frozen parameter: the digest of its values, and the values if they are few."""

    digest: str
    values: str | None
    sample: NotRequired[list[float]]
    exact_in: NotRequired[list[str]]
    """see `_exact_half_precisions`"""


class FirstModel(TypedDict):
    """What worker 0 publishes about its initial model."""

    run: str
    model: dict[str, str]
    """dtype and shape of each tensor, by name"""
    parameters: str
    """digest of all learnable parameters"""
    fixed: dict[str, FixedTensor]
    setup: NotRequired[TrainingSetup]
    """missing in files of earlier releases"""
    step: NotRequired[int]
    """see `World.first_step`"""
    packed: NotRequired[list[str]]
    """see `frozen.quantised_or_offloaded_names`"""


class InitialModelComparison(NamedTuple):
    """The result of comparing a worker's initial model and setup with worker 0's."""

    adopts: bool = False
    """whether its learnable parameters have to be replaced"""
    warnings: Sequence[str] = ()


def compare_with_first_worker(
    world: World,
    inventory: ParameterInventory,
    setup: TrainingSetup,
    shared: SharedState,
    meanwhile: Callable[[], None],
) -> InitialModelComparison:
    """Compare the initial model and `setup` with worker 0's, and adopt its non-learnable tensors.

    Waits for worker 0 as long as for any peer, and calls `meanwhile` repeatedly. Raises ModelError
    if worker 0 has another model.
    """
    model = inventory.model
    is_script = world.config.script.is_set
    if world.span is not None or not (is_script or inventory.stored_once.unchanged()):
        return InitialModelComparison()
    if world.rejoins and world.phase > 1:  # machines pass on only the first training's description
        return InitialModelComparison()
    assert world.folder is not None
    path = RunFolder(world.folder).worker(0).first_model
    own_model = buffers.describe_tensors(model, world.config.merge)
    own_parameters = digest_of([shared.state[0].data]).hex()
    if world.me == 0 and not world.rejoins:
        fixed = _describe_fixed_tensors(model, world)
        own = FirstModel(run=world.run, model=own_model, parameters=own_parameters, fixed=fixed)
        own["packed"] = quantised_or_offloaded_names(model)
        write_stored(path, {**own, "setup": setup, "step": world.first_step})
        return InitialModelComparison()
    if world.rejoins:
        first = read_json(path) if path.is_file() else None
    else:
        first = _wait_for_initial_model(world.folder, world, meanwhile)
    if first is None:
        return InitialModelComparison()
    packed = {*quantised_or_offloaded_names(model), *first.get("packed", ())}
    own_model = _without_packed(own_model, packed)
    _check_same_model(own_model, _without_packed(first["model"], packed), world.me, is_script)
    rounded = {name for name, kind in own_model.items() if kind != first["model"][name]}
    _copy_fixed_tensors(model, world, first["fixed"], rounded)
    keeps = first["parameters"] == own_parameters or world.first_step > first.get("step", 0)
    adopts = is_script and world.config.init == "common" and not keeps and not world.rejoins
    theirs = first.get("setup", setup)
    if world.is_attached and world.first_step == first.get("step", 0):
        # Workers with the same data all follow one rate.
        refuse_other_settings(setup, theirs, world.me, rates=world.config.has_sites)
    return InitialModelComparison(adopts, [*compare_setups(setup, theirs, world.me)])


def _without_packed(described: dict[str, str], packed: set[str]) -> dict[str, str]:
    """Drop the `packed` (quantised or offloaded) frozen parameters from a model description."""
    return {
        name: kind
        for name, kind in described.items()
        if name not in packed or kind.startswith("learnable")
    }


def _fixed_tensors(model: nn.Module, world: World) -> dict[str, Tensor]:
    """Return the buffers and frozen parameters that all workers have in common, by plain name.

    Those that are sharded over several processes are left out, as no process can read them alone.
    """
    tensors = buffers.averaged_tensors(model, world.config.merge)
    return {
        without_wrapper_prefix(model, name): tensor
        for name, tensor in tensors.items()
        if local_shard(tensor) is tensor
    }


def _describe_fixed_tensors(model: nn.Module, world: World) -> dict[str, FixedTensor]:
    """Return a digest and sample values of each buffer and frozen parameter, by name."""
    found: dict[str, FixedTensor] = {}
    published = 0
    for name, tensor in _fixed_tensors(model, world).items():
        values = None
        if tensor.nbytes <= SMALL and published + tensor.nbytes <= PUBLISHED:
            published += tensor.nbytes
            flat = tensor.detach().cpu().contiguous().reshape(-1)
            values = b64encode(flat.view(torch.uint8).numpy().tobytes()).decode()
        digest = digest_tensors(tensor).hex()
        found[name] = {
            "digest": digest,
            "values": values,
            "sample": _sample_elements(tensor).tolist(),
            "exact_in": _exact_half_precisions(tensor),
        }
    return found


def _sample_elements(tensor: Tensor) -> Tensor:
    """Return evenly spaced elements of `tensor` as finite float32 values on the CPU."""
    flat = tensor.detach().flatten()
    return flat[:: max(1, len(flat) // SAMPLE)].cpu().real.float().nan_to_num()


def _exact_half_precisions(tensor: Tensor) -> list[str]:
    """Return the 16-bit dtypes that hold all values of a float32 tensor without rounding."""
    if tensor.dtype != torch.float32:
        return []
    tiles = torch.split(tensor.detach().flatten(), TILE)
    return [
        name
        for name in ("bfloat16", "float16")
        if all(each.to("cpu", getattr(torch, name)).float().equal(each.cpu()) for each in tiles)
    ]


def _was_loaded_in_other_precision(tensor: Tensor, first: FixedTensor) -> bool:
    return "exact_in" in first and first["exact_in"] != _exact_half_precisions(tensor)


def _is_rounded_copy(tensor: Tensor, first: FixedTensor) -> bool:
    """Return whether `tensor` is that of worker 0 in another precision."""
    if "sample" not in first:
        return False
    largest = torch.finfo(torch.float16).max  # masks hold the lowest value of their type
    ours = _sample_elements(tensor).clamp(-largest, largest)
    theirs = torch.tensor(first["sample"], device="cpu").clamp(-largest, largest)
    return torch.allclose(ours, theirs.to(ours.dtype), ROUNDING, LEAST)


def _copy_fixed_tensors(
    model: nn.Module, world: World, first: dict[str, FixedTensor], rounded: set[str]
) -> None:
    """Overwrite buffers and frozen parameters that differ from worker 0's with its values.

    Those named in `rounded` have another precision at worker 0, and are only checked.

    Raises ModelError if one differs whose values are not published.
    """
    copied = []
    for name, tensor in _fixed_tensors(model, world).items():
        if name not in first or digest_tensors(tensor).hex() == first[name]["digest"]:
            continue
        may_differ = name in rounded or _was_loaded_in_other_precision(tensor, first[name])
        if may_differ and _is_rounded_copy(tensor, first[name]):
            continue
        values = None if name in rounded else first[name]["values"]
        if values is None:
            raise ModelError(
                f"{name} is frozen, but differs between worker 0 and worker {world.me}",
                remedy="load the same file and revision at all workers, or build it from one seed",
            )
        theirs = torch.frombuffer(bytearray(b64decode(values)), dtype=tensor.dtype)
        with torch.no_grad():
            tensor.copy_(theirs.reshape(tensor.shape))
        copied.append(name)
    if copied:
        listed = ", ".join(copied[:3]) + (", …" if len(copied) > 3 else "")
        say(f"worker {world.me}: {listed} differed from worker 0's, which replace them")


def _check_same_model(own: dict[str, str], first: dict[str, str], me: int, is_script: bool) -> None:
    """Raise ModelError unless worker `me` has the model of worker 0; both are described by name.

    Only a script adopts worker 0's learnable parameters, so only it may round them differently.
    """

    def comparable(description: str) -> list[str]:
        parts = description.split(", ", 1) if is_script else [description]
        return [*map(buffers.without_precision, parts)]

    for name in {**own, **first}:
        here = own.get(name, "missing")
        there = first.get(name, "missing")
        if comparable(here) != comparable(there):
            raise ModelError(
                f"the models of the workers differ: {name} is {here} at worker {me}, and {there} "
                "at worker 0",
                remedy="build the same model everywhere. A buffer may differ if it has "
                'persistent=False, or with merge.buffers = "local"',
            )
    if [*own] != [*first]:
        raise ModelError(f"worker {me} has its parameters in another order than worker 0")


def _wait_for_initial_model(
    run: Path, world: World, meanwhile: Callable[[], None]
) -> FirstModel | None:
    """Return what worker 0 has written about its model in this run; None if it does not start."""
    end_s = time.perf_counter() + world.config.runtime.start_s
    path = RunFolder(run).worker(0).first_model
    endpoints = Endpoints(run)
    while time.perf_counter() < end_s and not endpoints.find(0).gone:
        if path.is_file():
            found: FirstModel = read_json(path)
            if found["run"] == world.run:
                return found
        meanwhile()
        time.sleep(0.02)
    return None
