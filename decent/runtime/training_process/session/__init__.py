"""How a training process takes part in a run: alone, in a process group, or with peers.

alone          `Session`, for a worker without peers, and for the ranks of a process group
peers          `PeerSession`, for a worker with a communicator: its start, messages and end
steps          what happens after each of its steps, and for what that waits
means          its merge, and further means over all workers
common_model   how its script gets the workers' common model, and its own one back
reports        what it tells the peers of its progress, and learns of theirs
sites          the statistics that sites tell each other
spec           what its communicator has to know
"""

from decent.runtime.training_process.session.alone import Session
from decent.runtime.training_process.session.peers import PeerSession
from decent.runtime.training_process.session.spec import communicator_spec

__all__ = ["PeerSession", "Session", "communicator_spec"]
