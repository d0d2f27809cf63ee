"""Continuous means: workers send their differences to a common model all the time.

Begin with `means`, which has the equations of the common model a and the parameters x.

Frequent rounds matter more than a precise code. So a worker sends one bit for every value
(`codes/dense.py`). If its link is too slow for that, it sends low-rank factors (`codes/factors.py`)
or only the largest values (`codes/sparse.py`). A communicator times the codes at its start, and
adds threads as long as they help (`calibration.py`).

A script that trains on all cores comes first. Its communicator gets a fifth of a core. With a large
model it takes less, down to 4 % of the training's threads, as long as each value is still sent
every other step.

An update that reaches one survivor reaches all. Each worker numbers its updates, and says in its
status how many it has of each worker. It keeps them until every peer has them, in as much memory as
the model takes, or 64 MiB. For a dead peer it keeps them for five minutes (`breaks.py`). A worker
that lacks one for too long asks a peer that has it. That repairs lost messages, the last updates of
a dead worker, and a cut link between two workers.

If updates cannot repair it, a worker reads a peer's a (`recovery.py` lists the cases). It starts
with zeros, follows the updates after the peer's snapshot, and adds the snapshot's values as they
come. So the others continue, however long that takes.

One rule lengthens the steps as far as the workers' updates are independent (`step_size.py`). The
guard of quality (experiments/methods) shows what each of its parts earns.

The slowest of a worker's links decides its rate, because all peers need the same updates. If two
workers differ about who is alive, the shares do not add up to 1 for a moment, but a is still the
same everywhere. If the checksums differ at the end, the merge averages the models in full.
"""
