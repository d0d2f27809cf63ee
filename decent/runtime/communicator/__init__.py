"""The process that talks to peers, next to the training process. It imports no torch.

It decides, and gives the arithmetic on the model to training, as jobs. It waits for their results
only while training waits for it. Work on the whole vector is done in spans, with heartbeats in
between. So neither an optimizer step of 20 s nor a model of 10⁹ values makes peers consider a
worker dead.

One connection per edge. Both ends use it, so a worker that cannot be reached from outside can still
take part. `search` finds out which of them can connect, or whether they need a relay.

Heartbeats and the merge's receipts have a second connection to the same port; on the first they
would queue behind megabytes.
"""
