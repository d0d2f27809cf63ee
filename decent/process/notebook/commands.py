"""Let only the first worker of a machine run the shell commands of a notebook.

Commands install, download and move files, which must not happen twice. The other workers skip them,
and wait until their results are there. They cannot wait for a certain command, because the first
worker may not come to it: a condition around it may depend on those files, or on a worker's loss.
"""

import importlib
from functools import partial

from decent.runtime.training_process import preparing
from decent.runtime.world import here
from decent.user_scripts import main_process


class CommandOrder:
    """Decides whether this worker runs a command, and waits for the first worker if not."""

    def __init__(self) -> None:
        self._has_skipped = False  # in the present statement at the top level of a cell
        here().on_own_gossip.append(partial(preparing.announce_milestone, main_process.ARRIVED))

    def skips_command(self) -> bool:
        """Return whether to skip a command. Before the training, wait for all such commands."""
        world = here()
        if world.is_baseline:  # it follows the run, which has carried them out
            return True
        if world.ranks > 1 or main_process.is_main():
            return False
        if world.phases:
            self._has_skipped = True
        else:
            preparing.wait_for_milestone(main_process.first_local_worker(), main_process.ARRIVED)
        return not main_process.has_main_died()

    def end_statement(self, place: str) -> None:
        """If a statement has skipped a command, wait until the first worker has ended it too."""
        if self._has_skipped:
            self._has_skipped = False
            preparing.wait_for_milestone(main_process.first_local_worker(), place)
        elif here().phases and main_process.is_main():
            preparing.announce_milestone(place)
        importlib.invalidate_caches()  # a command may have installed a module
