"""Run, checkpoint and resume a simulation in which exchanges take no time.

`checkpoint.safetensors` has the state, each worker's clock and counts, the optimizer's state, norm
statistics, events that have been planned but not carried out, and the state of torch's generator.
The random streams of events are not in it: their events are drawn again up to the time of the
checkpoint. A resumed run gives the same results, to the bit, as one that was never interrupted.
"""

import json
import signal
import tomllib
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import save as to_bytes
from torch import Tensor

from decent import compat
from decent.config import Config, from_dict
from decent.dynamics import System, system_on, with_schedule
from decent.errors import ConfigError, InputError, InputWarning, ModelError
from decent.files.records import WorkerResult
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic
from decent.model.devices import find_device
from decent.model.model_file import load_metadata, load_state
from decent.schedule.base import Clock
from decent.schedule.intensity import AdaptiveClock
from decent.simulation.cluster import step_durations
from decent.simulation.ideal.engine import Engine, initial_state
from decent.simulation.ideal.events import Events, Scheduled
from decent.simulation.simulated_run import RunCosts, Watch
from decent.simulation.stacked_run import StackedRun


class IdealRun(StackedRun):
    """A simulated run in which exchanges take no time.

    With `checkpoint_every`, a checkpoint is written to the folder `out` at this interval, in units
    of time, and if the run is interrupted. `resume` continues from the checkpoint there.
    """

    def __init__(
        self,
        config: Config,
        out: Path | None = None,
        checkpoint_every: float | None = None,
        resume: bool = False,
    ) -> None:
        super().__init__(config, out)
        self.checkpoint_every = checkpoint_every if out else None
        with_gradients = not self.objective.without_gradients
        schedule = config.make_schedule()
        dynamics = with_schedule(config.make_dynamics(), schedule)
        points = self.initial_points()
        source = Scheduled(
            self.topology,
            schedule,
            seed=config.seed,
            steps=config.steps,
            paces=step_durations(config, self.n, unit=True),
            gradients=with_gradients,
            replicas=self.replicas,
        )
        system = system_on(dynamics, self.topology)
        clocks = source.moment.clocks if system.flow.any() else []
        if clocks and not self._can_rescale_time(system, clocks):
            raise ConfigError(
                f"an ideal simulation of dynamics {dynamics.name!r} does not support the changing "
                "exchange rate (intensity) of this schedule",
                remedy="use a2cid2 with an intensity that depends only on progress, or gossip, or "
                'set method = "network"',
            )
        self.engine = Engine(
            self.objective,
            system,
            source,
            initial_state(dynamics, points),
            optimizer=self.optimizer(points) if with_gradients else None,
            device=find_device(config.simulation.device),
            clock=source.moment.tau if clocks else lambda time: time,
        )
        self.engine.weights = self.weights
        if resume and out is not None:
            self._restore_checkpoint(RunFolder(out).checkpoint)

    def _can_rescale_time(self, system: System, clocks: Sequence[Clock]) -> bool:
        """Return whether rescaling time can model the schedule's changing exchange rates.

        This is so if the system at twice the rates does the same in half the time, and if the
        clocks are known in advance.
        """
        faster = system_on(self.config.make_dynamics(), self.topology, 2.0)
        same_jumps = np.allclose([system.kick, system.mix], [faster.kick, faster.mix])
        known_in_advance = not any(isinstance(clock, AdaptiveClock) for clock in clocks)
        return same_jumps and known_in_advance and np.allclose(2 * system.flow, faster.flow)

    def train(self, watch: Watch) -> None:
        """Simulate to the end.

        An interruption takes effect between two windows, because the state is not consistent within
        a window.
        """
        saved_at = self.engine.time
        record_every = self.config.steps / self.records

        def between_windows() -> None:
            nonlocal saved_at
            watch([self.status()])
            if self.checkpoint_every:
                due = self.engine.time >= saved_at + self.checkpoint_every
                if due or interrupted():
                    saved_at = self.engine.time
                    self._save_checkpoint()
            if interrupted():
                raise KeyboardInterrupt

        with _delayed_interrupt() as interrupted:
            while not self.engine.finished:
                self.engine.run(len(self.curve) * record_every, between_windows)
                self.record()

    def costs(self) -> RunCosts:
        """Return the costs so far; a global average is n − 1 exchanges."""
        engine = self.engine
        exchanges = engine.exchanges + int(engine.means[0]) * (self.n - 1) * self.replicas
        seconds = engine.time * self.config.simulation.step_s
        sent = 2 * exchanges * self.objective.size * engine.rows.element_size()
        return RunCosts(engine.time, engine.gradients, exchanges, seconds, sent)

    def points(self) -> Tensor:
        return self.engine.points()

    def loss(self) -> float | None:
        losses = self.engine.steps.losses[~self.engine.steps.losses.isnan()]
        return float(losses.mean()) if len(losses) else None

    def worker_result(self, me: int) -> WorkerResult:
        steps, started, answered = self.engine.tally[:, me].tolist()
        exchanged = started + answered
        size = self.objective.size
        models_sent = exchanged + float(self.engine.means[0]) * 2 * (self.n - 1) / self.n
        bytes_sent = models_sent * size * self.engine.rows.element_size()
        stats = {
            "started": started,
            "completed": started,
            "answered": answered,
            "means": int(self.engine.means[0]),
            "abandoned": 0,
            "models_sent": float(models_sent),
            "values_mixed": exchanged * size,
            "bytes_sent": bytes_sent,
            "bytes_received": bytes_sent,
        }
        return {"steps": steps, "loss": float(self.engine.steps.losses[me]), "stats": stats}

    def points_to_merge(self) -> Tensor:
        """Return the parameters to merge; with `merge.of = "rest"`, after momentum has run out."""
        rest = self.engine.system.rest
        if self.config.merge.of == "x" or rest is None:
            return self.points()
        slots = zip(rest[0].tolist(), self.engine.state(), strict=True)
        return torch.stack([share * slot for share, slot in slots]).sum(0)

    def _save_checkpoint(self) -> None:
        assert self.out is not None
        texts = {
            **compat.METADATA,
            "time": repr(self.engine.time),
            "curve": json.dumps(self.curve),
            "digest": self.config.to_toml(),
        }
        write_atomic(RunFolder(self.out).checkpoint, to_bytes(self._state_tensors(), texts))

    def _restore_checkpoint(self, path: Path) -> None:
        """Continue from a checkpoint; raises ConfigError if it is missing or from another run."""
        try:
            stored = load_state(path)
            texts = load_metadata(path)
        except ModelError as error:
            raise ConfigError(
                f"there is no usable checkpoint to resume from: {error.message}",
                remedy="resume a run that was started with --checkpoint-every",
            ) from None
        stored = compat.upgrade_tensors("ideal", stored, texts, path)
        live = self._state_tensors()
        if not self._has_configuration(texts.get("digest", "")) or stored.keys() != live.keys():
            raise ConfigError(
                f"{path} is the checkpoint of another configuration", remedy="start from scratch"
            )
        basis = stored.pop("basis").numpy()
        if not len(basis) and self.engine.has_modes:
            message = (
                f"{path} does not record the basis of its state, which depends on the "
                "processor. So the simulation starts again, with the same result"
            )
            warnings.warn(message, InputWarning, stacklevel=2)
            return
        if len(basis):
            stored["rows"] = self.engine.convert_rows(stored["rows"], basis)
        self.engine.time = float(texts["time"])
        self.curve = json.loads(texts["curve"])
        self.engine.source.until(self.engine.time)
        self.engine.left = Events(*(stored.pop(f"left.{name}").numpy() for name in Events._fields))
        torch.set_rng_state(stored.pop("generator"))
        for name, tensor in stored.items():
            live[name].copy_(tensor)
        self.objective.skip(torch.from_numpy(self.engine.tally[0]))

    def _has_configuration(self, text: str) -> bool:
        """Return whether the TOML `text`, of any format version, is this run's configuration."""
        try:
            return from_dict(tomllib.loads(text)).to_toml() == self.config.to_toml()
        except InputError, tomllib.TOMLDecodeError:
            return False

    def _state_tensors(self) -> dict[str, Tensor]:
        """Return everything that changes during a run.

        The tensors share memory with the run, except `generator` and `left.…`.
        """
        engine = self.engine
        arrays = {"last": engine.last, "tally": engine.tally, "means": engine.means}
        arrays |= {f"left.{name}": column for name, column in engine.left._asdict().items()}
        return {
            **{name: torch.from_numpy(array) for name, array in arrays.items()},
            **{f"optimizer.{name}": each for name, each in engine.steps.optimizer.state.items()},
            **{f"objective.{name}": each for name, each in self.objective.state().items()},
            "basis": torch.from_numpy(engine.basis),
            "rows": engine.rows,
            "losses": engine.steps.losses,
            "generator": torch.get_rng_state(),
        }


@contextmanager
def _delayed_interrupt() -> Iterator[Callable[[], bool]]:
    """Record the first Ctrl-C instead of raising KeyboardInterrupt; a second one raises it at once.

    Yields a function that returns whether there was one.
    """
    received = False

    def on_sigint(number: int, frame: Any) -> None:
        nonlocal received
        if received:
            raise KeyboardInterrupt
        received = True

    try:
        previous = signal.signal(signal.SIGINT, on_sigint)
    except ValueError:  # signals can only be handled in the main thread
        yield lambda: False
        return
    try:
        yield lambda: received
    finally:
        signal.signal(signal.SIGINT, previous)
