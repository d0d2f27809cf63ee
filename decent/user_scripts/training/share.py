"""Scale gradients, their limits and the learning rate to this worker's share of a step."""

from collections.abc import Sequence

from torch.optim import Optimizer

from decent.runtime.world import World
from decent.user_scripts.choice import SplitMode
from decent.user_scripts.division.split import StepDivision
from decent.user_scripts.step_size import BatchRateFactor, GradientNorm, OwnRule
from decent.worker.parts.bounds import WHOLE


class StepShare:
    """This worker's share of the present step, and the factors that make up for the rest."""

    def __init__(
        self, world: World, division: StepDivision, optimizers: Sequence[Optimizer], rule: OwnRule
    ) -> None:
        self.gradient_factor = 1.0
        """makes up for accumulated batches that were left out"""
        self.of_batches = 1.0
        """the share of the present step's batches"""
        self.part = WHOLE
        """of those"""
        self.norm: GradientNorm | None = None
        """None until the script clips"""
        self._world = world
        self._division = division
        self._gossip = division.gossip
        self._positions = division.chooser.positions
        self._optimizers = optimizers
        self._own_rule = rule
        self._step_size = BatchRateFactor(optimizers) if division.gossip.scales_rates else None

    def own_batches(self, count: int) -> range:
        """Return which of the `count` batches that the present step accumulates are this worker's.

        The framework leaves out the others. Gradients of these are scaled as if it had not.
        """
        division = self._division
        own = range(count)
        if division.skips_current_step:
            own = own[-1:] if not division.framework.can_skip else own[:0]
        elif division.way is SplitMode.ACCUMULATION:
            self.part = division.chooser.bounds_at(self._positions.step)
            own = own[self.part.to_indices(count)]
        self.gradient_factor = count / max(1, len(own))
        self.of_batches = len(own) / max(count, division.framework.accumulated)
        return own

    def after_backward(self) -> None:
        """Watch what the script does with its gradients, unless it leaves clipping to torch."""
        division = self._division
        has_part = division.is_divided and self._world.n > 1 and not division.skips_current_step
        self._own_rule.after_backward(self._positions.step, has_part and self.norm is None)

    def before_step(self) -> None:
        """Ask for whole batches if the script's own code would need a factor."""
        if self._own_rule.is_nonlinear() and self.norm is None:
            stored = self._division.reports.stored
            stored.whole_because = "the script's own code rescales its gradients"

    def norm_factor(self, for_limit: bool) -> float:
        """Return how much larger the present gradient's norm is than that of the whole batch.

        A limit of the norm only allows for the workers whose models are mixed in time.
        """
        if not self._division.is_divided or self._division.skips_current_step:
            return 1.0
        self.norm = self.norm or GradientNorm(self._optimizers)
        current = self._division.loaders.current
        share = current.cut.size / current.cut.whole if current else 1.0
        share *= self.of_batches
        return self.norm.factor(self._mixed_share(share) if for_limit else share)

    def _mixed_share(self, share: float) -> float:
        """Return this worker's `share` of the samples whose noise is averaged in time."""
        session = self._gossip.peer_session
        return max(share, 1 / session.step_end.mixed_workers) if session else share

    def lr_factor(self, share: float) -> float:
        """Return the next learning-rate multiplier, after a step on `share` of the batch."""
        if self._step_size is None:
            return self._lr_ratio()
        if self._division.way is SplitMode.NOTHING:  # as under torchrun, the batch is that of all
            others = sum(each.trains for each in self._positions.peers.values())
            if not self._division.reports.agreement.has_same_batches:
                share /= 1 + others if self._gossip.keeps_in_step else self._world.n
        else:
            share = self._mixed_share(share)
        self._step_size.on_step(share)
        return self._step_size.factor * self._lr_ratio()

    def _lr_ratio(self) -> float:
        """Return the factor that gives this worker the first one's rate, or the leading peer's."""
        own = self._division.reports.stored.rates[0]
        if self._division.way is SplitMode.NOTHING and self._positions.is_lagging and own:
            lead = max(self._positions.peers.values(), key=lambda each: each.step)
            return min(1.0, lead.part.rate / own)
        return self._division.reports.agreement.rate_factor
