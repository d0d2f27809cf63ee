"""Act on requests from outside the script: to finish, leave, take a checkpoint, or stop."""

from collections.abc import Callable

from decent.runtime.training_process.lifecycle.reporter import Reporter
from decent.runtime.training_process.lifecycle.state import WorkerState

LEAVE_S = 60.0
"""how long a worker that leaves may take for its last exchanges"""


class StopRequestPoller:
    """Checks for user commands and stop signals, between steps and while the worker waits.

    `close` ends the training of a worker that leaves the run.
    """

    def __init__(self, state: WorkerState, reporter: Reporter, close: Callable[[], object]) -> None:
        self._state = state
        self._reporter = reporter
        self._close = close

    def poll_after_step(self) -> None:
        """Report the status, act on user commands, and take a timed checkpoint if one is due."""
        state = self._state
        state.result.check_included_in_merge()
        self._finish_if_asked()
        self._reporter.send_status()
        if state.is_training:
            state.checkpointer.checkpoint_if_due(state.progress.own_steps)
        self.leave_if_asked()

    def poll_while_waiting(self) -> None:
        """Report the status, take a checkpoint if one is due, and finish or stop if asked to."""
        state = self._state
        state.result.check_included_in_merge()
        self._reporter.send_status()
        self._finish_if_asked()
        state.checkpointer.check(state.progress.own_steps)
        self.stop_if_asked()

    def stop_if_asked(self) -> None:
        """If a stop signal has arrived, save the state and wait for the signal to exit."""
        self._state.world.stop.save_and_stop_if_signalled(
            self._save_before_stop, self.poll_while_waiting
        )

    def leave_if_asked(self) -> None:
        """Leave the run before its end, if `decent leave` has asked for it.

        What this worker has learned goes to its neighbours, and its model is saved. Raises
        SystemExit, so that the script ends with exit code 0.
        """
        state = self._state
        if not (state.session.joined and state.world.asked_to_leave()):
            return
        self._reporter.send_status(state="leaving")
        state.checkpointer.checkpoint_if_due(state.progress.own_steps, leaves=True)
        state.result.add_fields(left_to=state.session.leave(LEAVE_S))
        state.result.ended = "left"
        state.save_own_model()
        self._close()
        raise SystemExit(0)

    def _finish_if_asked(self) -> None:
        """End the training of all workers, if `decent finish` has asked for it."""
        if self._state.has_stepped and self._state.world.asked_to_finish():
            self._state.session.reports.finish()

    def _save_before_stop(self) -> None:
        """Save a checkpoint, or at least the model, because this process was asked to stop.

        The next report, and none before, says that everything is saved.
        """
        state = self._state
        self._reporter.send_status(state="keeping")
        try:
            if not state.checkpointer.take(state.progress.own_steps):
                state.session.sync()
                state.save_own_model()
        finally:
            self._reporter.status["state"] = "kept"
