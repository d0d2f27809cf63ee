"""Detect and correct client drift: workers with very different data pull the model apart.

A worker's parameters are the common model a plus its unsent changes. If it has only some classes,
these changes fit them within a step or two. Its gradients then say little about what a lacks.

Such *drift* shows in the sums u_j of each worker's recent updates. Their *opposition* is

    O = Σ ‖u_j‖² / ‖Σ u_j‖²

O is 1 for noise, less if the workers agree, and far more if they undo each other's work. If it
stays high, sites begin to correct the drift, and go on to the end. Any earlier, the correction
would slow them down. With it, a worker does this:

1. It *sets its unsent changes aside*, and so computes its gradients at a. They are sent as before
   (error feedback: Karimireddy et al., arXiv 1901.09847).
2. Such a gradient acts on a some steps later, and with momentum that makes training oscillate. So
   the parameters *look ahead*: they follow the latest updates further than a does. A step that
   waits for its exchanges does not need this.
3. Nothing undoes a step that is far too long before it is sent. So such a step is shortened.

Late gradients also bear less of a raised rate, so `learning.scaled_rates` limits it.
experiments/sites has the measurements, and `decent.store.feedback` the arithmetic.

It gives up the exact sum: changes that are unsent when the correction begins are dropped, and so is
the excess of a shortened step.
"""

OPPOSITION_MEMORY = 0.9
"""The weight of an update in u_j after one more round. Sums of only two or three rounds are mostly
noise and oscillation, above all in real runs and at high learning rates."""
OPPOSED, OPPOSED_ROUNDS = 1.4, 10
"""The correction begins after the opposition was above this for so many rounds in a row. The share
of the planned steps that is done is added, because in time even similar data oppose each other."""
LATEST_BEGIN = 1 / 3
"""the share of the planned steps after which it does not begin; without a plan, this is added"""
DELAY_TO_BEGIN, DELAY_TO_END = 2.5, 4.0
"""the maximum staleness of updates, in steps, for the correction to begin and to continue"""

LR_FACTOR = 0.125
"""Gradients that act a step late are unstable above a quarter of the highest rate of one machine.
Updates are divided by this factor, so that the common model makes the steps of one machine."""
LOST_ROUNDS = 3
"""The first rounds send nothing, because their steps were made without `LR_FACTOR`."""
LOOK_AHEAD = 3.0
"""the multiple of the latest round's updates by which the parameters lead the common model"""
LONGEST = 1.5
"""a step is shortened to this multiple of the usual length"""
IDLE = 0.01
"""below this share of the usual length, a site has made no step in its tick"""
ADAPTATION = 0.02
"""the weight of the latest step in the usual length"""
MOST_GROWTH = 1.03
"""the maximum factor by which the usual step length grows in a round, as in a warm-up"""
FIRST_ROUNDS = 4
"""the rounds to observe before the staleness, or the usual length of a step, is trusted"""


class DriftCorrection:
    """Decides in which rounds drift is corrected."""

    def __init__(self) -> None:
        self.data_differ = False
        """whether the workers are known to have different data"""
        self.is_wanted = False
        self.is_detected = False
        """whether it becomes wanted once the updates oppose each other"""
        self._watched_rounds = 0
        self._opposed_rounds = 0
        self._corrected_rounds = 0  # in a row, with the next one

    @property
    def is_corrected(self) -> bool:
        """True if client drift is corrected in the next round of updates."""
        return self._corrected_rounds > 0

    @property
    def update_scale(self) -> float:
        """The factor that makes up for `LR_FACTOR`, once all unsent steps were made with that."""
        return 1 / LR_FACTOR if self._corrected_rounds > LOST_ROUNDS else 1.0

    def on_round(self, delay: float, opposition: float, done: float) -> None:
        """Decide whether the next round corrects drift. Updates are `delay` steps stale.

        `done` is the share of the planned steps that were made.
        """
        self._watched_rounds += 1
        is_opposed = opposition > OPPOSED + done and done <= LATEST_BEGIN
        self._opposed_rounds = self._opposed_rounds + 1 if is_opposed else 0
        self.is_wanted |= self.is_detected and self._opposed_rounds >= OPPOSED_ROUNDS
        is_prompt = delay <= (DELAY_TO_END if self.is_corrected else DELAY_TO_BEGIN)
        if self.is_wanted and is_prompt and self._watched_rounds > FIRST_ROUNDS:
            self._corrected_rounds += 1
        else:
            self.stop()

    def stop(self) -> None:
        self._corrected_rounds = 0
