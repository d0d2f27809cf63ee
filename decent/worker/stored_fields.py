"""The base of the components of a worker whose fields are stored in its checkpoints."""

from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np


class Checkpointed:
    """Stores the fields named in `stored_fields`, or all fields if none is named.

    A field is a plain value, an array or another `Checkpointed`. Arrays are restored in place,
    because other objects may share them. The names of the fields are part of the file format.
    """

    stored_fields: ClassVar[tuple[str, ...]] = ()

    def state(self) -> dict[str, Any]:
        """Return the stored fields by name. Arrays are not copied."""
        state: dict[str, Any] = {}
        for name in self.stored_fields or vars(self):
            value = getattr(self, name)
            state[name] = value.state() if isinstance(value, Checkpointed) else value
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Set the fields to the values that `state` returned."""
        for name, value in state.items():
            current = getattr(self, name)
            if isinstance(current, Checkpointed):
                current.restore(value)
            elif isinstance(current, np.ndarray) and current.shape == value.shape:
                current[:] = value
            elif isinstance(current, dict):
                setattr(self, name, type(current)(value))  # such as a Counter
            else:
                setattr(self, name, value)
