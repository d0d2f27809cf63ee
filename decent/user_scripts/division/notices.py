"""Tell the user what becomes of this worker's part of the steps."""

from decent.errors import ConfigError
from decent.files.worker_log import say
from decent.user_scripts.gossip import AttachedGossip
from decent.worker.parts.chooser import PartChooser

MOST_SHORT_STEPS = 20
"""in a row that may leave samples out for lack of memory, as while a larger card restarts"""


class PartNotices:
    """Explains the parts that `chooser` gives this worker."""

    def __init__(self, gossip: AttachedGossip, chooser: PartChooser) -> None:
        self._gossip = gossip
        self._me = gossip.world.me
        self._chooser = chooser
        self._positions = chooser.positions
        self._sizes: tuple[int, ...] = ()  # of the parts in the latest step
        self._short_steps = 0
        self._said = set[str]()

    def say_once(self, text: str, warns: bool = False) -> None:
        """Log `text` unless it was said before. If it `warns`, the summary has it too."""
        if text not in self._said:
            self._said.add(text)
            say(f"worker {self._me}, step {self._positions.step}: {text}")
            if warns:
                self._gossip.warn(text)

    def explain_parts(self) -> None:
        """Say when this worker loses its part. Raise ConfigError if a batch fits nowhere."""
        chooser = self._chooser
        step = self._positions.step
        sizes = chooser.sizes_at(step)
        items = chooser.grid.items
        is_short = 0 < sum(sizes) < items and chooser.share_at(step)
        self._short_steps = self._short_steps + 1 if is_short else 0
        if is_short:
            text = f"the workers have memory for only {sum(sizes)} of the {items} samples"
            if self._short_steps > MOST_SHORT_STEPS:
                self._gossip.take_checkpoint()
                raise ConfigError(text, remedy="use a smaller batch, or resume with more machines")
            self.say_once(f"{text}, so a few steps leave out the others", warns=True)
        has_changed = sizes and sizes != self._sizes and chooser.share_at(step - 1)
        self._sizes = sizes or self._sizes
        if has_changed and (text := self.why_no_part()):
            say(f"worker {self._me}: the others train on its samples from step {step} on: {text}")

    def why_no_part(self) -> str:
        """Explain why this worker is better left out; empty if it has a part, or only lags."""
        chooser = self._chooser
        grid = chooser.grid
        pace = chooser.offer.pace
        sizes = chooser.latest_sizes
        if self._me in sizes or not self._gossip.keeps_in_step:
            return ""
        if len(sizes) == grid.items // grid.least:
            return "a step is too small for so many workers, so it is a spare. Use a larger batch"
        others_s = [
            each.part.offer.pace.step_s(sizes[worker] / grid.items)
            for worker, each in self._positions.peers.items()
            if each.part.offer.pace and worker in sizes
        ]
        if not (pace and others_s):
            return ""
        own_s = pace.step_s(grid.least / grid.items) + 1e-6 * pace.pause
        if own_s < max(others_s):
            return "its part would save too little time. It may help with a larger batch"
        return (
            f"a step takes {max(others_s):.2g} s without it, and its smallest part about "
            f"{own_s:.2g} s. It may help with a larger batch"
        )
