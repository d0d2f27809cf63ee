"""The process that talks to peers, next to the training process. It imports no torch.

The communicator never blocks. If it does not get the state within 5 ms, the work that needs the
state is queued, and everything else continues. Work on the whole vector is done in slices, with
heartbeats in between. So neither an optimizer step of 20 s nor a model of 10⁹ values makes peers
consider a worker dead.

One connection per edge. Both ends use it, so a worker that cannot be reached from outside can still
take part. The worker with the higher number connects to the lower one; if that fails, the lower one
tries; if both fail, they use a relay. No process finds out who can be reached: each worker tries
the addresses of a silent peer in turn (`runtime/communicator/search.py`). So it also works for
pairs in one home, for a VPN that only some machines have, and when an address changes.

Heartbeats and the merge's receipts have a second connection to the same port; on the first they
would queue behind megabytes.
"""
