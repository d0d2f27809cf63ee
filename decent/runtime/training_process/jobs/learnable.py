"""The learnable parameters of a model, and what a script may not do to them."""

from itertools import accumulate

from decent.errors import ModelError
from decent.model.inventory import ParameterInventory

CHANGE_BEFORE = "change it before Gossip is created, or change a copy (copy.deepcopy)"


class LearnableParameters:
    """The parameters that were learnable at the start, in the order of the vector."""

    def __init__(self, inventory: ParameterInventory) -> None:
        self._model = inventory.model
        self.layout = inventory.layout
        self.named = inventory.learnable
        self.ordered = list(self.named.values())
        self.dtypes = [each.dtype for each in self.ordered]
        self.starts = [0, *accumulate(self.layout.sizes)]
        """where each parameter begins in the vector"""

    def check(self) -> None:
        """Raise ModelError unless the model has the learnable parameters that it had at the start.

        A parameter may have another name, for example after it was tied or parametrised. One that
        was frozen stays in the vector.
        """
        now = dict(self._model.named_parameters())
        known = {*map(id, self.named.values())}
        present = {*map(id, now.values())}
        new = [name for name, each in now.items() if each.requires_grad and id(each) not in known]
        gone = [name for name, each in self.named.items() if id(each) not in present]
        if new and new[0] not in self.named:
            raise ModelError(
                f"parameter {new[0]} has become learnable, or was added, after Gossip was created; "
                "peers do not know it",
                remedy="make it learnable before, with a learning rate of 0 until it is to learn",
            )
        if new or gone:
            raise ModelError(
                f"parameter {[*new, *gone][0]} was removed, or replaced by another object, after "
                "Gossip was created; peers and optimizers still use the old one",
                remedy="to replace its values, use load_state_dict without assign=True; otherwise "
                + CHANGE_BEFORE,
            )
        self.check_types()

    def check_types(self) -> None:
        """Raise ModelError if a parameter has changed its shape or type."""
        for number, parameter in enumerate(self.ordered):
            shape, dtype = self.layout.shapes[number], self.dtypes[number]
            if parameter.is_meta or parameter.dtype != dtype or parameter.shape != shape:
                now = f"{str(parameter.dtype)[6:]} of shape {tuple(parameter.shape)}"
                if parameter.is_meta:
                    now += " without values"
                raise ModelError(
                    f"parameter {self.layout.names[number]} is now {now}; it was {str(dtype)[6:]} "
                    f"of shape {shape} when Gossip was created",
                    remedy=CHANGE_BEFORE,
                )
