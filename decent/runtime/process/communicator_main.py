"""The process in which a communicator runs, from start to end.

`communicator_process` starts it, either as a fork or as a new interpreter:
`python -m decent.runtime.process.communicator_main CHANNEL_FD`.
"""

from __future__ import annotations

import signal
import socket
import sys

from decent.errors import DecentError
from decent.runtime.communicator.communicator import Communicator
from decent.runtime.replay.recording import RecordedCommunicator
from decent.runtime.shared.communicator_process import accept, encode, receive_spec
from decent.runtime.shared.processes import SIGNALS
from decent.runtime.shared.tuning import keep_freed_memory, use_one_thread


def main(channel: socket.socket) -> None:
    """Run the communicator of the worker whose `Spec` the training process sends."""
    for number in SIGNALS:  # the training process decides what they mean
        signal.signal(number, signal.SIG_IGN)
    try:
        connection, state_fd = accept(channel)
    except (EOFError, ConnectionResetError):
        return
    keep_freed_memory()
    use_one_thread()
    communicator = None
    try:
        spec = receive_spec(connection)
        kind = RecordedCommunicator if spec.record else Communicator
        communicator = kind(spec, spec.shared_state(state_fd), connection)
        communicator.run()
        took_part = communicator.worker.reductions and communicator.merged
        communicator.stop("" if took_part else "it left before the merge")
    except Exception as error:
        training_ended = isinstance(error, (EOFError, BrokenPipeError, ConnectionResetError))
        if communicator is not None:
            if training_ended:
                event = "training died"
                reason = "its training process died"
            else:
                event = str(error)
                reason = f"{type(error).__name__}: {error}"
            communicator.worker.context.trace("fault", what=event)
            communicator.stop("" if communicator.spec.returns else reason)
        if training_ended:
            return
        connection.send_bytes(encode({"error": type(error).__name__, "text": str(error)}))
        if not isinstance(error, DecentError):
            raise


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])))
