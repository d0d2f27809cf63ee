"""Code that the training process and its communicator both use. It imports no torch.

The communicator adds corrections of peers to row 0, chunk by chunk, while the script computes.
Training synchronises the two, but only for a reason, so its cost follows the number of exchanges.
With the model v, row 0 x, and b, what x held before the communicator changed it:

- the communicator has changed a chunk: v ← v + (x − b), after the last optimizer's step, so that a
  clamp of the script follows it
- it needs the latest values of a chunk: x ← v, in `gossip.step()`

The communicator asks for the latest values before a planned exchange, mean or outer step. If a peer
asks for a chunk that lacks more than one local step, the answer waits for the end of the running
step. It does not wait longer: while a script evaluates, peers get the values of the last copy. That
is valid, because both ends of an exchange use the same difference. Before a merge or a checkpoint,
everything is synchronised.

An unchanged script has no code between the two, so one pass does both. b is kept by chunk: whole,
or after sparse changes as a list of the changed values, which needs less memory
(`earlier_values.py`).

Only that and the work on a chunk exclude each other, by two record locks that the kernel releases
if a process dies. Synchronisation goes first and waits for at most one chunk. If it would take more
than 2 % of the time (5 % for an unchanged script), some steps skip it, and a later one includes
their changes. Drift alone gets 1 %.
"""
