"""Keep track of a script's optimizers, and find out which of them make up a training."""

from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn
from torch.optim import Optimizer

from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.model import optimized_parameters
from decent.user_scripts.training.steps import ScriptTraining

PERSISTENT = 20
"""steps after which a further optimizer counts as part of the training"""


class ScriptOptimizers:
    """The optimizers that a script has created, and what the present training uses of them."""

    def __init__(self) -> None:
        self.learnable = WeakKeyDictionary[Optimizer, set[int]]()
        """the ids of the parameters that needed gradients when each was created"""
        self.used = WeakSet[Optimizer]()
        """those that have been part of a training"""
        self._further = WeakKeyDictionary[Optimizer, int]()  # steps of those outside the training
        self._stepped: list[Optimizer] = []  # since a step was counted
        self._frozen: list[Tensor] = []
        self._counts: dict[Optimizer, int] = {}  # of their parameters

    def begins_training(
        self, optimizer: Optimizer, training: ScriptTraining | None, loaders: LoaderTracker
    ) -> bool:
        """Return whether a step of `optimizer` begins a new training, in place of this one."""
        if training is None:
            return any(each.requires_grad for each in optimized_parameters([optimizer]))
        if optimizer in training.optimizers:
            count = sum(len(group["params"]) for group in optimizer.param_groups)
            has_grown = count != self._counts[optimizer]
            has_thawed = any(each.requires_grad for each in self._frozen)
            return not training.is_over and (has_grown or has_thawed)
        if not all(isinstance(each, nn.Parameter) for each in optimized_parameters([optimizer])):
            return False  # it optimises inputs, such as for a test
        self._further[optimizer] = self._further.get(optimizer, 0) + 1
        if self._further[optimizer] == 1:  # so that all workers go on from the same model
            training.averaging.load_averaged_model(saves=True)
        return loaders.has_begun_pass or self._further[optimizer] > PERSISTENT

    def choose(self, with_used: bool) -> tuple[list[Optimizer], list[Tensor]]:
        """Return the optimizers of a new training, and the parameters that it trains."""
        optimizers = [each for each in self.learnable if with_used or each not in self.used]
        self.used.update(optimizers)
        ever = set[int]().union(*self.learnable.values())
        tensors = optimized_parameters(optimizers)
        learnable = [each for each in tensors if each.requires_grad or id(each) in ever]
        ids = {*map(id, learnable)}
        optimizers = [each for each in optimizers if ids & {*map(id, optimized_parameters([each]))}]
        for each in optimizers:
            self.learnable[each] |= ids & {*map(id, optimized_parameters([each]))}
            self._counts[each] = sum(len(group["params"]) for group in each.param_groups)
        self._frozen = [each for each in optimized_parameters(optimizers) if id(each) not in ids]
        return optimizers, learnable

    def begins_step(self, optimizer: Optimizer) -> bool:
        """Note a step of `optimizer`. Several optimizers that step once each make one step."""
        if self._stepped and optimizer not in self._stepped:
            self._stepped.append(optimizer)
            return False
        self._stepped = [optimizer]
        return True

    def release(self) -> None:
        """Drop all references to the optimizers and the parameters of a training."""
        self._stepped = []
        self._counts = {}
        self._frozen = []
