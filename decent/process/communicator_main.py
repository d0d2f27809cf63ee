"""The process in which a communicator runs, from start to end. `communicator_process` starts it."""

from dataclasses import replace
from multiprocessing.connection import Connection

from decent.errors import DecentError
from decent.runtime.communicator.communicator import Communicator
from decent.runtime.replay.recording import RecordedCommunicator
from decent.runtime.shared import answers, commands
from decent.runtime.shared.communicator_process import encode, receive_spec
from decent.runtime.shared.endpoints import LEFT_EARLY
from decent.system.tuning import keep_freed_memory, use_one_thread


def main(connection: Connection, state_fd: int) -> None:
    """Run the communicator of the worker whose settings the training process sends."""
    keep_freed_memory()
    use_one_thread()
    communicator = None
    try:
        spec = receive_spec(connection)
        if spec.adopts is None:
            command = commands.decode(connection.recv_bytes())
            if not isinstance(command, commands.BeginTraining):
                return
            spec = replace(spec, adopts=command.adopts)
        kind = RecordedCommunicator if spec.record else Communicator
        communicator = kind(spec, spec.shared_state(state_fd), connection)
        communicator.run()
        took_part = communicator.worker.reductions and communicator.are_averages_complete
        communicator.stop("" if took_part else LEFT_EARLY)
    except Exception as error:
        training_ended = isinstance(error, (EOFError, ConnectionError))
        if communicator is not None:
            if training_ended:
                event = "training died"
                reason = "its training process died"
            else:
                event = str(error)
                reason = type(error).__name__  # the text may have private paths
            communicator.worker.context.trace("fault", what=event)
            communicator.stop("" if communicator.spec.returns else reason)
        if training_ended:
            return
        connection.send_bytes(encode(answers.Failure(type(error).__name__, str(error))))
        if not isinstance(error, DecentError):
            raise
