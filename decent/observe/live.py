"""Show a run while it goes on: in a terminal as a table, otherwise as a plain line now and then.

A real run with the default or a named method has a row for each machine, and its gain. Other runs
have a row for each worker, with the details of their method.

Everything is written to the given console, normally stderr. The table disappears at the end, and
the cursor comes back, however the run ends. An error in a view never ends the run.

A status is a dictionary for each worker, which the launcher or the simulation passes several times
a second: worker (or name), state, step, steps, loss, exchanges, bytes_sent, … Any key may be
missing, and so may workers that have not reported yet. An ideal simulation has one status for all
workers: time and end (in expected steps), events, events_per_s, loss and measures.
"""

import math
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import (
    AbstractContextManager,
    ExitStack,
    contextmanager,
    nullcontext,
    redirect_stderr,
)
from pathlib import Path
from statistics import fmean
from typing import Any, Self

from msgspec.structs import replace
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.text import Text

from decent.files.machines import ACTIVE, Machine, MembershipRecord, read_machines
from decent.files.records import WorkerStatus
from decent.observe import contribution, harm, machines, sooner
from decent.observe.console import DisplayGuard, MessageStream, wrap_message
from decent.observe.formatting import Row, format_count, format_share, format_value, status_table
from decent.observe.method import has_plain_view
from decent.runtime.shared.waiting import describe_wait, format_duration

STATES = (
    "starting",
    "waiting",
    "training",
    "leaving",
    "merging",
    "keeping",
    "kept",
    "done",
    "left",
)
"""the states of a worker, in their order"""
FAILED = ("dead", "failed")
STYLES = {"starting": "dim", "waiting": "dim", "merging": "yellow", "done": "green", "left": "dim"}
SPEED_OVER_S = 10.0
"""the window over which speed is measured"""
SPEED_AFTER_S = 1.0
"""the shortest measurement after which speed is shown"""
SPARE_LINES = 10
"""lines of the terminal that are not rows of the table"""
WIDE = 90
"""columns of a terminal that has room for the share of the steps that has reached other workers"""
SHORT_WAIT_S = 10.0
"""a shorter wait for other workers is not mentioned"""
LINE_EVERY_S = 3.0
RARELY_S = 300.0
"""The time between two lines of a log doubles from the first of these to the second."""
MACHINES_EVERY_S = 0.5
PROGRESS_EVERY_S = 10.0
"""time between the first two lines about the same progress; later ones are further apart"""
REFRESHES_PER_S = 4.0


def show_busy(console: Console, text: str) -> AbstractContextManager[object]:
    """Show `text` while work without measurable progress goes on, in a `with` block."""
    if console.is_terminal:
        return console.status(Text(text))
    console.print(text, soft_wrap=True)
    return nullcontext()


@contextmanager
def progress_line(
    console: Console, clock: Callable[[], float] = time.perf_counter
) -> Iterator[Callable[..., None]]:
    """Yield a callback that shows a progress message on the console.

    In a terminal each text replaces the last one, unless it is `lasting`. Elsewhere each new text
    is a line, but texts that differ only in their numbers come rarely, so that logs stay short.
    """
    status = console.status("")
    last = ""
    seen: dict[str, int] = {}  # how often each text came, without its numbers
    due_s: dict[str, float] = {}

    def tell(text: str, lasting: bool = False) -> None:
        nonlocal last
        if console.is_terminal and not lasting:
            status.update(Text(text))
        elif text != last:
            kind = re.sub(r"\d[\d.,]*", "#", text)
            now_s = clock()
            if lasting or now_s >= due_s.get(kind, now_s):
                console.print(text, soft_wrap=True)
                seen[kind] = seen.get(kind, 0) + 1
                due_s[kind] = now_s + PROGRESS_EVERY_S * seen[kind]
        last = text

    with status if console.is_terminal else nullcontext():
        yield tell


class MachineWatch:
    """Follows the machines of the run in `folder`, and prints which join, leave or seem harmful."""

    def __init__(self, console: Console, folder: Path | None) -> None:
        self.members: Sequence[MembershipRecord] = ()
        self._console = console
        self._folder = folder
        self._due_s = -math.inf
        self._news = machines.MembershipChanges()
        self._accused = ""  # the id of the machine that was last named as harmful

    def update(self, now_s: float) -> None:
        if self._folder is None or now_s < self._due_s:
            return
        self._due_s = now_s + MACHINES_EVERY_S
        self.members = read_machines(self._folder)
        for sentence in self._news(self.members):
            self._console.print(wrap_message(self._console, f"decent: {sentence}"), soft_wrap=True)
        harmful = harm.find_harmful_machine(self.members)
        if harmful and harmful.machine.state == "training" and harmful.machine.id != self._accused:
            self._accused = harmful.machine.id
            warning = f"warning: {harmful.describe()}. {harmful.how_to_remove()}"
            self._console.print(warning, style="yellow", soft_wrap=True)


class LiveView:
    """The live view of a run, while its `with` block is open. Call it with each new status.

    `names` are those of the workers. `note` is shown in the last line. If the run in `folder` has
    several machines, these are shown too. `open_lines` are the script's own progress bars.
    """

    def __init__(
        self,
        console: Console,
        title: str,
        names: Sequence[str] = (),
        clock: Callable[[], float] = time.perf_counter,
        folder: Path | None = None,
    ) -> None:
        self.note = ""
        self.open_lines: Sequence[Text] = ()
        self.is_plain = False
        """whether real workers use a method that `has_plain_view`; their statuses correct this"""
        self._machines = MachineWatch(console, folder)
        self._console = console
        self.title = title
        self._names = names
        self._clock = clock
        self._start_s = clock()
        self._speed: Callable[[Sequence[WorkerStatus]], str] = SpeedMeter(clock)
        self._speed_text = ""
        self._printed = ""  # the last line, and when the next one is due
        self._due_s = 0.0
        self._gap_s = LINE_EVERY_S
        self._statuses: Sequence[WorkerStatus] = ()
        self._guard = DisplayGuard(console, "the progress")
        self._shown: RenderableType = Text()
        self._redirection = ExitStack()
        self._live = Live(
            console=console,
            redirect_stderr=False,
            transient=True,
            refresh_per_second=REFRESHES_PER_S,
            get_renderable=self._latest_table,
        )

    def __call__(self, statuses: Sequence[WorkerStatus]) -> None:
        self._statuses = statuses
        with self._guard:
            for method in (each["method"] for each in statuses if "method" in each):
                self.is_plain = has_plain_view(method)
            self._machines.update(self._clock())
            self._speed_text = self._speed(statuses)
            line = self._progress_text()
            new_state = line.partition(" ")[0] != self._printed.partition(" ")[0]
            if new_state:
                self._gap_s = LINE_EVERY_S
            if new_state or self._clock() >= self._due_s:
                self._print(line)

    def _latest_table(self) -> RenderableType:
        """Render the workers' status table; return the previous table if rendering fails."""
        with self._guard:
            self._shown = self.render(self._statuses)
        return self._shown

    def _progress_text(self) -> str:
        together = "" if self._console.is_terminal else self._describe_speedup()
        return ", ".join(filter(None, [self._describe(), self._speed_text, together, self.note]))

    def _describe_speedup(self) -> str:
        if any(each.get("state") == "merging" for each in self._statuses):
            return ""  # it falls until the merge is over
        estimate = sooner.first_speedup_estimate(self._statuses)
        return sooner.describe_speedup(estimate, len(self._statuses))

    def _describe(self) -> str:
        return describe_statuses(self._statuses, len(self._names), not self.is_plain)

    def _print(self, line: str) -> None:
        """Print a progress line if it has changed and the output is not a terminal."""
        if line != self._printed and not self._console.is_terminal:
            self._console.print(line, soft_wrap=True)
        self._printed = line
        self._due_s = self._clock() + self._gap_s
        self._gap_s = min(2 * self._gap_s, RARELY_S)

    def render(self, statuses: Sequence[WorkerStatus]) -> RenderableType:
        """Return the script's progress bars, and the live table of the workers' statuses."""
        bars = [Text.assemble(each, no_wrap=True, overflow="crop") for each in self.open_lines]
        rows = max(self._console.height - SPARE_LINES - len(bars), 1)
        elapsed = format_duration(self._clock() - self._start_s)
        title = Text.assemble((self.title, "bold"), (f" · {elapsed}", "dim"))
        if not (statuses or self._machines.members):  # the workers are not known yet
            return Group(*bars, "", title, "", Text(self.note or "starting", "dim"))
        table = self._overview if self.is_plain else self._details
        return Group(*bars, "", title, "", *table(statuses, rows))

    def _overview(self, statuses: Sequence[WorkerStatus], rows: int) -> list[RenderableType]:
        """Return a row for each machine, the gain and its limits, and the time that is left."""
        step = max((each.get("step") or 0 for each in statuses), default=0)
        planned = max((each.get("steps") or 0 for each in statuses), default=0)
        shown: list[Machine] = [
            replace(each, step=step or each.step) if each.here else each
            for each in self._machines.members
        ]
        shown = shown or [machines.as_machine(self._name(each), each) for each in statuses]
        limits = []
        if sum(each.state == "training" for each in shown) > 1:
            limits = sooner.describe_limits(sooner.find_limits(statuses))
        doing = dict.fromkeys(map(_doing, statuses))
        last = [*doing, self._speed_text, *_describe_delays(statuses), self.note]
        lines = [
            Text(self._describe_speedup(), "bold"),
            *map(Text, limits),
            Text(", ".join(filter(None, last))),
        ]
        return [machines.overview_table(shown, rows, planned), "", *filter(None, lines)]

    def _details(self, statuses: Sequence[WorkerStatus], rows: int) -> list[RenderableType]:
        """Return a row for each worker with its exchanges, and a table of the machines."""
        table = status_table([*map(self._row, statuses[:rows])], hidden=len(statuses) - rows)
        table.expand = True
        for column in table.columns[2:3]:
            column.ratio = 1  # the progress bar takes all free space
        more: list[RenderableType] = []
        if len(self._machines.members) > 1:
            shown = sorted(self._machines.members, key=lambda each: each.state not in ACTIVE)
            room = max(rows - len(statuses) - 5, 2)
            more += ["", machines.machines_table(shown, self._console.width, room)]
        if self._describe_speedup():
            more += ["", Text(self._describe_speedup(), style="bold green")]
        return [table, *more, "", Text(self._progress_text(), style="dim")]

    def _name(self, status: WorkerStatus) -> str:
        worker = status.get("worker", 0)
        return status.get("name") or (
            self._names[worker] if worker < len(self._names) else str(worker)
        )

    def _row(self, status: WorkerStatus) -> Row:
        sent = status.get("bytes_sent")
        row = {"worker": self._name(status), **progress_cells(status)}
        row["exchanges"] = format_value(status.get("exchanges"), ".0f")
        row["MB sent"] = format_value(None if sent is None else sent / 1e6, ".1f")
        if self._console.width >= WIDE:
            row["steps shared"] = format_share(contribution.contribution_from_status(status))
        return row

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            with self._guard:
                messages: Any = MessageStream(self._console, sys.stderr)
                self._redirection.enter_context(redirect_stderr(messages))
                self._live.start()
        return self

    def __exit__(self, *_: Any) -> None:
        with self._guard, self._redirection:
            self._live.stop()
            if self._printed:
                self._print(self._progress_text())


def progress_cells(status: WorkerStatus) -> Row:
    """Return the cells that show how far a worker or a network is."""
    state = status.get("state", STATES[0])
    if state == "training" and status.get("catching_up"):
        state = "catching up"
    step = status.get("step") or 0
    steps = status.get("steps", status.get("end"))
    style = STYLES.get(state, "red" if state in FAILED else "cyan")
    return {
        "state": Text(state, style=style),
        "": ProgressBar(total=steps or 1, completed=step, complete_style=style),
        "step": f"{step:.7g}/{steps:.7g}" if steps else "",
        "loss": format_value(status.get("loss"), ".3f"),
    }


# one line


def describe_statuses(
    statuses: Sequence[WorkerStatus], workers: int = 0, details: bool = True
) -> str:
    """Return one line about all workers: "training: 8 workers, steps 300–520 of 1000, loss 0.4, …".

    The state is that of the slowest living worker. `workers` is how many the run has, if only some
    have a status. The `details` are the workers' mean exchanges, their bytes, and the mean distance
    between two peers at their last exchange, ‖xᵢ − xⱼ‖.
    """
    if statuses and "events" in statuses[0]:
        return _describe_ideal_simulation(statuses[0])
    dead = [each for each in statuses if each.get("state") in FAILED]
    left = [each for each in statuses if each.get("state") == "left"]
    alive = [each for each in statuses if each not in (*dead, *left)]
    state = "left" if left else "dead"
    if alive or not statuses:
        states = [each.get("state") for each in alive]
        state = STATES[min((STATES.index(k) if k in STATES else 0 for k in states), default=0)]
    if len(statuses) == 1 < workers:
        parts = [f"worker {statuses[0].get('worker')}"]
    else:
        parts = [format_count(len(statuses), "worker")]
    for number, what in ((len(dead), "dead"), (len(left), "left")):
        if number:
            parts.append(f"{number} {what}")
    if state == "training" and all(each.get("catching_up") for each in alive):
        return f"catching up: {parts[0]}, {alive[0]['catching_up']}"
    parts += filter(None, dict.fromkeys(map(_doing, alive)))
    steps = describe_steps(alive, planned_by=statuses)
    parts += filter(None, [steps, describe_loss(alive)])
    if to_optimum := [*filter(None, (each.get("to_optimum") for each in alive))]:
        parts.append(f"distance to the optimum {fmean(to_optimum):.2g}")
    if details and steps and any("exchanges" in each for each in alive):
        exchanges = fmean(each.get("exchanges") or 0 for each in alive)
        sent = sum(each.get("bytes_sent") or 0 for each in statuses) / 1e6
        parts.append(f"{exchanges:.0f} exchanges per worker")
        parts.append(f"{sent:.1f} MB sent")
    distances = [each["last_distance"] for each in alive if each.get("last_distance")]
    if details and distances:
        parts.append(f"distance between peers {fmean(distances):.3g}")
    relays = sum(each.get("relays") or 0 for each in alive)
    if relays:
        parts.append(f"{format_count(int(relays), 'connection')} through a relay")
    parts += _describe_delays(alive)
    return f"{state}: {', '.join(parts)}"


def describe_steps(statuses: Sequence[WorkerStatus], planned_by: Sequence[WorkerStatus]) -> str:
    """Return a text such as "steps 300–520 of 1000"; empty before the first step."""
    steps = [each.get("step") or 0 for each in statuses]
    if not any(steps):
        return ""
    text = f"steps {min(steps)}–{max(steps)}" if min(steps) < max(steps) else f"step {steps[0]}"
    planned = max(each.get("steps") or 0 for each in planned_by)
    return f"{text} of {planned}" if planned else text


def describe_loss(statuses: Sequence[WorkerStatus]) -> str:
    """Return a text such as "loss 0.41", the mean of the finite losses; empty without any."""
    losses = [each.get("loss") for each in statuses]
    finite = [loss for loss in losses if loss is not None and math.isfinite(loss)]
    return f"loss {fmean(finite):.3g}" if finite else ""


def _doing(status: WorkerStatus) -> str:
    """Return what keeps a worker from training, if anything does."""
    if status.get("catching_up") and status.get("state") == "training":
        return f"worker {status.get('worker', 0)} is catching up: {status['catching_up']}"
    return status.get("doing", "")


def _describe_delays(statuses: Sequence[WorkerStatus]) -> list[str]:
    """Name the workers that others wait for, or that are too slow to matter."""
    texts = [_describe_wait(statuses), _describe_mean(statuses)]
    texts += [*map(contribution.describe_slow_workers, statuses)]
    return [*filter(None, texts)]


def _describe_mean(statuses: Sequence[WorkerStatus]) -> str:
    """Describe how far a mean over all workers is; empty if it is soon over."""
    last = max(statuses, key=lambda each: each.get("mean_left_s") or 0, default=None)
    if last is None or (last.get("mean_left_s") or 0) < SHORT_WAIT_S:
        return ""
    left = format_duration(last["mean_left_s"])
    return f"taking the mean of all models: {100 * last['mean_share']:.0f} %, {left} left"


def _describe_wait(statuses: Sequence[WorkerStatus]) -> str:
    """Describe which peers the finished workers are waiting for; empty if the wait is short."""
    left_s = {
        peer: seconds
        for status in statuses
        if status.get("state") == "merging"
        for peer, seconds in status.get("unfinished_s", {}).items()
        if seconds is None or seconds > SHORT_WAIT_S
    }
    return describe_wait(left_s)


def _describe_ideal_simulation(status: WorkerStatus) -> str:
    """Return the progress line of an ideal simulation, in which exchanges take no time.

    For example: "time 12 of 400: 1.2 M events, 340 k/s, loss 0.31, consensus 2.1e-05".
    """
    figures = {"loss": status.get("loss"), **(status.get("measures") or {})}
    known = [f"{name} {value:.3g}" for name, value in figures.items() if value is not None]
    time_ = f"time {status['time']:.6g} of {status['end']:.6g}"
    count, speed = map(_abbreviate_number, (status["events"], status["events_per_s"]))
    events = f"{count} events, {speed}/s"
    return ", ".join([f"{time_}: {events}", *known])


def _abbreviate_number(number: float) -> str:
    """Return the number with three digits and k, M or G."""
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if number >= size:
            return f"{number / size:.3g} {letter}"
    return f"{number:.0f}"


class SpeedMeter:
    """Measures how fast the workers train, from the statuses it is called with."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._seen: dict[Any, deque[tuple[float, int]]] = {}
        """for each worker, when its step has changed, and to which"""

    def __call__(self, statuses: Sequence[WorkerStatus]) -> str:
        """Return a text such as "12.3 steps/s per worker, 0:01:40 left": the mean speed, and the
        time that the slowest worker needs. Empty if no worker trains, or nothing is known yet."""
        now_s = self._clock()
        training = {
            each.get("worker", each.get("name")): each
            for each in statuses
            if each.get("state") == "training" and not each.get("catching_up")
            if not each.get("mean_share")
        }
        self._seen = {name: self._seen.get(name, deque()) for name in training}
        rates = [
            steps_per_second(self._seen[name], status.get("step") or 0, now_s)
            for name, status in training.items()
        ]
        if max(rates, default=0) <= 0:
            return ""
        digits = ".0f" if fmean(rates) >= 100 else ".3g"
        text = f"{fmean(rates):{digits}} steps/s per worker"
        left_s = max(map(_remaining_s, training.values(), rates))
        if math.isfinite(left_s):
            text += f", {format_duration(left_s)} left"
            if any("epoch_end" in each and not each.get("steps") for each in training.values()):
                text += " in this epoch"
        return text


def steps_per_second(seen: deque[tuple[float, int]], step: int, now_s: float) -> float:
    """Add `step` to the history `seen`, and return the recent steps per second; 0 if unknown.

    Of slow steps, only whole ones count.
    """
    if seen and step < seen[-1][1]:  # the worker was restarted from a checkpoint
        seen.clear()
    if not seen or seen[-1][1] != step:
        seen.append((now_s, step))
    # a worker that joins later has 0 steps until it begins at a neighbour's step
    while len(seen) > 1 and (
        seen[0][1] == 0 or (len(seen) > 2 and seen[1][0] < now_s - SPEED_OVER_S)
    ):
        seen.popleft()
    (first_s, first), (last_s, last) = seen[0], seen[-1]
    if last_s - first_s < SPEED_AFTER_S:
        return 0.0
    rate = (last - first) / (last_s - first_s)
    return (last - first) / max(last_s - first_s, now_s - first_s - 1 / rate)


def _remaining_s(status: WorkerStatus, rate: float) -> float:
    """Return the seconds left of a worker's plan, or else of its epoch; infinity if unknown."""
    steps = status.get("steps") or status.get("end") or status.get("epoch_end")
    if not steps or rate <= 0:
        return math.inf
    return max(0, steps - (status.get("step") or 0)) / rate
