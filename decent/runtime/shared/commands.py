"""What a training process tells its communicator. `answers` has the other direction."""

import msgspec

from decent.worker.costs import WorkCosts
from decent.worker.wire.messages import Training


class _Command(msgspec.Struct, tag_field="do"):
    pass


# from the start to the end


class BeginTraining(_Command, tag="begin"):
    """The first command, if the spec leaves open whether the worker `adopts` a peer's model."""

    adopts: bool


class Wake(_Command, tag="wake"):
    """A step is done that the communicator waits for."""


class StepValues(_Command, tag="values"):
    """The numbers of the next step, for a schedule of the user's own."""

    values: dict[str, float]


class SetPlannedSteps(_Command, tag="plan"):
    """The length of the training, for a schedule that waits for it; 0 if it is not known."""

    steps: int


class TakeCheckpoint(_Command, tag="cut"):
    """Answered by `Checkpoint`."""


class Finish(_Command, tag="finish"):
    """Ask all workers to end their training now."""


class Leave(_Command, tag="leave"):
    """Exchange once more with each neighbour. Answered by `Left`."""

    within_s: float


class CloseCommunicator(_Command, tag="close"):
    """End the communicator. Answered by `FinalStats`."""


# the store (see `worker.jobs`)


class JobsDone(_Command, tag="results"):
    """The shared queue has further results, of the parameters after `step`.

    The store had got the jobs up to `taken`, and those up to `done` have no further results.
    """

    done: int
    taken: int
    step: int
    took_s: float = 0.0
    """of all jobs since the last message with a higher `done`"""


class ScriptWrote(_Command, tag="written"):
    """The script has written to these ranges of chunks, apart from optimizer steps."""

    chunks: list[tuple[int, int]]


class SetCosts(_Command, tag="costs"):
    costs: WorkCosts


class SlowReferences(_Command, tag="slow"):
    """See `Jobs.slow`."""

    numbers: list[int]


class UndoWrites(_Command, tag="undo"):
    """Replace the store's parameters, which the script has overwritten. Answered by `Restored`."""


# news for the peers


class ReportProgress(_Command, tag="progress"):
    """This worker's plan and part. With `at_once`, peers get it before the next heartbeat."""

    training: Training
    at_once: bool


class AskForPeers(_Command, tag="peers"):
    """Answered by `PeerList`."""


class ExchangeParcels(_Command, tag="exchange"):
    """See `worker.parcels`. Answered by `ReceivedParcels`."""

    outgoing: dict[int, bytes]
    senders: list[int]
    label: int


class SendMemo(_Command, tag="memo"):
    """See `worker.memos`."""

    receivers: list[int]
    name: int
    content: bytes


class AskForMemos(_Command, tag="memos"):
    """Answered by `ReceivedMemos`."""


class AskForStatistics(_Command, tag="statistics"):
    """Answered by `ReceivedMemos`, with those that carry the statistics of sites."""


# means over all workers


class TakeMean(_Command, tag="merge"):
    """Average `vector`, or without one the parameters. Answered by `MeanTaken`.

    With `show`, `OwnModelFixed` comes first, and the mean only after `OwnModelCopied`.
    """

    round: int
    weight: float
    vector: bytes | None
    show: bool = False


class OwnModelCopied(_Command, tag="taken"):
    """Training has copied what this worker adds to the merge, so the result may replace it."""


class Meet(_Command, tag="meet"):
    """Take the mean of all models after the present step (see `worker.means.meetings`)."""


class Flush(_Command, tag="flush"):
    """Send the peers what they lack of the steps so far."""

    within_s: float


class DropUnsent(_Command, tag="drop"):
    """Give up the changes that the peers still lack."""


class AskForCommonModel(_Command, tag="common"):
    """Answered by one `CommonSpan` after the other."""

    slot: str = ""
    """the vector of the dynamics that is to be sent in place of the workers' mean"""


# the shared memory `base` (see `session.common_model`)


class LendBase(_Command, tag="lend"):
    """Training does not need `base`, so a meeting or the merge may use it."""


class HoldCommonModel(_Command, tag="hold"):
    """Put the common model into `base`. Answered by `CommonModelHeld`."""


class ReclaimBase(_Command, tag="reclaim"):
    """Stop using `base`, because training goes on. Answered by `BaseReturned`."""

    keeps_result: bool
    """whether the latest meeting's mean may be asked for again"""


class ExpectRestored(_Command, tag="expect"):
    """Stop gossiping, because the script has replaced its weights."""


class LoadRestored(_Command, tag="restore"):
    """Go on from these weights, which are in `base`. Answered by `Restored`."""


Command = (
    BeginTraining
    | Wake
    | StepValues
    | SetPlannedSteps
    | TakeCheckpoint
    | Finish
    | Leave
    | CloseCommunicator
    | JobsDone
    | ScriptWrote
    | SetCosts
    | SlowReferences
    | UndoWrites
    | ReportProgress
    | AskForPeers
    | ExchangeParcels
    | SendMemo
    | AskForMemos
    | AskForStatistics
    | TakeMean
    | OwnModelCopied
    | Meet
    | Flush
    | DropUnsent
    | AskForCommonModel
    | LendBase
    | HoldCommonModel
    | ReclaimBase
    | ExpectRestored
    | LoadRestored
)
decode = msgspec.msgpack.Decoder[Command](Command).decode
