"""The script's model as the store sees it.

While a script tests or saves the workers' common model, its own parameters are *set aside* in host
memory, and the store goes on with these. They return before the next step.
"""

from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch.optim import Optimizer

from decent.model.changes import Snapshot, checksum, view_on_cpu
from decent.model.inventory import ParameterInventory
from decent.model.kept_weights import KeptWeights
from decent.model.vector import Vector, add_residual, check_finite
from decent.runtime.training_process.jobs.learnable import LearnableParameters
from decent.store import ModelStore, Parameters

SPAN = 1 << 22
"""So many values are copied between the model and the host at once."""


class StoredModel:
    """A model with its `store`. Several processes of one worker share their `parameters`."""

    def __init__(
        self,
        inventory: ParameterInventory,
        optimizers: Sequence[Optimizer],
        parameters: Parameters | None = None,
    ) -> None:
        self.learnable = LearnableParameters(inventory)
        self.layout = inventory.layout
        self.is_grouped = parameters is not None
        wide = getattr(torch, self.layout.dtype)
        self.parameters = parameters or Parameters(self.learnable.ordered, wide)
        self.store = ModelStore(self.parameters)
        self.kept_weights = KeptWeights(optimizers)
        self.aside: Vector | None = None
        """This worker's own parameters, while the script has others."""
        self.lent: Vector | None = None
        """The values of `aside` that the script has got back, while the store goes on with it."""
        self._written = set[int]()  # the numbers of parameters
        self._writes: Snapshot | None = None
        self._unchanged: Snapshot | None = Snapshot(self.learnable.ordered, checksum)

    # what the script does to the model

    def watch_writes(self) -> None:
        """Note from now on which parameters the script writes to, apart from optimizer steps.

        An outer step continues in the direction in which the parameters have moved. That is wrong
        for loaded, pruned or clamped values.
        """
        self._writes = Snapshot(self.learnable.ordered, view_on_cpu)

    def take_written(self) -> list[slice]:
        """Return the spans to which the script has written since the last call."""
        starts = self.learnable.starts
        spans = [slice(starts[number], starts[number + 1]) for number in self._written]
        self._written.clear()
        return spans

    def before_optimizer(self) -> None:
        self.kept_weights.before_step()
        if self._writes is not None:
            self._written |= self._writes.written()

    def after_optimizer(self) -> None:
        self.kept_weights.after_step()
        if self._writes is not None:
            self._writes.renew()

    def add_residual(self, updated: Container[int], scale: float) -> None:
        """Add the method's correction, times `scale`, to the gradients of these parameter ids."""
        residual = self.store.residual
        assert residual is not None
        rows = self.layout.flat_views(residual.values[None])
        for parameter, row in zip(self.learnable.ordered, rows, strict=True):
            if id(parameter) in updated:
                add_residual([parameter], [row], [scale], scale * residual.own)

    def has_changed(self) -> bool:
        """Return whether the script has ever changed the model. Until then it waits for a GPU."""
        if self._unchanged is not None and self.aside is None and self._unchanged.has_changed():
            self._unchanged = None
        return self._unchanged is None

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Return a context in which changes of the model are not the script's."""
        self.has_changed()
        if self._writes is not None:
            self._written |= self._writes.written()
        with self.kept_weights.following():
            yield
        for snapshot in self._writes, self._unchanged:
            if snapshot is not None:
                snapshot.renew()

    # whole vectors on the host

    def _spans(self) -> Iterator[slice]:
        size = self.layout.numel
        return (slice(start, min(size, start + SPAN)) for start in range(0, size, SPAN))

    def read_into(self, vector: Vector) -> None:
        for span in self._spans():
            out = torch.from_numpy(vector[span])
            out.copy_(self.parameters.read(span.start, out))

    def read_finite_into(self, vector: Vector) -> None:
        """Do as `read_into`. Raises ModelError if a parameter is not finite."""
        self.read_into(vector)
        for name, values in zip(self.layout.names, self.layout.flat_views(vector), strict=True):
            check_finite(name, torch.from_numpy(values))

    def load(self, vector: Vector) -> None:
        with self.changing():
            for span in self._spans():
                self.parameters.write(span.start, torch.from_numpy(vector[span].copy()))

    def set_aside(self, is_intact: bool = True) -> None:
        """Let the store go on with a copy of the parameters; with zeros if they are not intact."""
        if self.aside is None:
            aside = np.zeros(self.layout.numel, self.layout.dtype)
            if is_intact:
                self.has_changed()
                self.read_into(aside)
            self.aside = aside
            self.store.parameters = Parameters.of_array(aside)

    def take_back(self, loaded: Vector | None = None) -> None:
        """Give the model its own parameters again.

        If the vector is given that was `loaded` in their place, what the script wrote since stays.
        """
        aside = self.aside
        if aside is None:
            return
        self.learnable.check_types()
        if loaded is not None:
            for span in self._spans():
                out = torch.from_numpy(np.empty_like(aside[span]))
                aside[span] += self.parameters.read(span.start, out).numpy() - loaded[span]
        self.load(aside)
        self.aside = self.lent = None
        self.store.parameters = self.parameters
