"""All errors of decent: mistakes of the user, faults of this process, and faults of a peer.

::

    DecentError
    ├── InputError              the user's input cannot be used; the command line exits with 2
    │   ├── ConfigError         a key or value of a configuration, or an option
    │   ├── TopologyError       a graph, its rates or its file
    │   ├── ScheduleError       a schedule that cannot be built, or yields invalid contacts
    │   ├── DynamicsError       an invalid linear system with jumps, or impossible constants
    │   ├── TaskError           a task or its data
    │   ├── ModelError          a model that cannot be exchanged or merged
    │   │   └── UnfitCheckpoint a checkpoint of another run or model; also a ConfigError
    │   ├── UntrustedCode       a file names code that the user has not trusted
    │   ├── DamagedFile         a stored file was changed since it was written, or is unreadable
    │   ├── NewerFormat         a file was written by a newer decent
    │   └── MissingExtra        an optional dependency is not installed
    ├── RuntimeFault            this process failed while running
    │   ├── CommunicatorError   the communicator process died or reported an error
    │   ├── DeclaredDead        the peers have declared this worker dead and merged without it
    │   └── NoOtherWorker       a worker that exchanged or merged with no other, in a run of several
    └── PeerError               a peer made an error
        ├── PeerRefused         a peer of another run, version or model, or with another key
        │   └── WrongKey        a peer used another worker's key
        ├── ProtocolError       a malformed message
        └── ExpertLost          an expert no longer answers

A message is one sentence that a person would say, and then what to do about it.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any


def closest_match(name: str, known_names: Iterable[str]) -> str | None:
    """Return the known name that is most like `name`, or None if none is."""
    from difflib import get_close_matches  # late, because `import decent` reads this module

    names = {each.casefold(): each for each in known_names}
    near = get_close_matches(name.casefold(), names, 1, 0.65)
    return names[near[0]] if near else None


def did_you_mean(name: str, known_names: Iterable[str], otherwise: str = "") -> str:
    """Return "did you mean X?" for the known name that is most like `name`, or `otherwise`."""
    near = closest_match(name, known_names)
    return otherwise if near is None else f"did you mean {near}?"


def describe_exception(error: BaseException) -> str:
    """Return the type and the first line of an exception."""
    first = next((line.strip()[:300] for line in str(error).splitlines() if line.strip()), "")
    return ": ".join(filter(None, [type(error).__name__, first]))


class InputWarning(UserWarning):
    """The user's input can be used, but it may not mean what the user thinks."""


class DecentError(Exception):
    """Base of all errors that decent raises on purpose."""


class InputError(DecentError):
    """The user's input cannot be used.

    `message` is the text, a sentence without its full stop; `remedy` says what to do. `expected`
    can be added to a message that only shows the input, such as `steps = 0`.

    If a key of a configuration is wrong, `key` is its name, such as "runtime.restarts", and `value`
    is what it was set to.
    """

    def __init__(
        self,
        message: str,
        expected: str = "",
        remedy: str = "",
        *,
        key: str = "",
        value: Any = None,
    ) -> None:
        self.message = message
        self.expected = expected
        self.remedy = remedy
        self.key = key
        self.value = value
        text = message
        if expected:
            text += f": expected {expected}"
        if remedy:
            text += f". {remedy[:1].upper()}{remedy[1:]}"
        super().__init__(text)

    @classmethod
    @contextmanager
    def about(cls, subject: object, expected: str = "", remedy: str = "") -> Iterator[None]:
        """Re-raise exceptions in the block as this class, with `subject` before their message.

        Errors of decent pass through unchanged.
        """
        try:
            yield
        except DecentError:
            raise
        except Exception as error:
            why = getattr(error, "strerror", None) or " ".join(str(error).split())[:300]
            raise cls(f"{subject}: {why or type(error).__name__}", expected, remedy) from error


class ConfigError(InputError):
    """A key or value of a configuration, or an option of a command, cannot be used."""


class DataDiffer(ConfigError):
    """The workers of a script have different training sets, which are not declared private."""


class TopologyError(InputError):
    """A graph of workers, its rates or its file cannot be used."""


class ScheduleError(InputError):
    """A communication schedule cannot be built, or plans an invalid exchange."""


class UnknownLength(ScheduleError):
    """A schedule depends on the progress of a training whose number of steps is not known."""


class DynamicsError(InputError):
    """The equations of a training method are invalid, or have impossible constants."""


class TaskError(InputError):
    """A task or its data cannot be used."""


class ModelError(InputError):
    """A model cannot be exchanged or merged."""


class UnfitCheckpoint(ModelError, ConfigError):
    """A checkpoint was written for another run, worker, model or optimizer."""


class DamagedFile(InputError):
    """A stored file was changed since it was written, or cannot be read."""


class NewerFormat(InputError):
    """A file was written by a newer version of decent."""


class UntrustedCode(InputError):
    """A file names code to run that the user has not trusted."""


class MissingExtra(InputError):
    """An optional package is not installed."""


class RuntimeFault(DecentError):
    """This process failed while running."""


class CommunicatorError(RuntimeFault):
    """The communicator process died or reported an error."""


class DeclaredDead(RuntimeFault):
    """The other workers have declared this worker dead, and merged without it."""


class NoOtherWorker(RuntimeFault):
    """In a run of several workers, this one has exchanged or merged with no other."""


class SiteMissing(RuntimeFault):
    """A site with private data has stayed away, and the others may not go on without it."""


class PeerError(DecentError):
    """A peer made an error."""


class PeerRefused(PeerError):
    """A peer was refused: it has another run, version, model or key."""


class WrongKey(PeerRefused):
    """A peer used another worker's key."""


class ProtocolError(PeerError):
    """A peer sent a malformed message."""


class ExpertLost(PeerError):
    """An expert on another machine no longer answers."""
