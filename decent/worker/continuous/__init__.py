"""All-to-all averaging: workers send their differences to a common model all the time.

Begin with `means`, which has the equations. `sender` plans the rounds of updates, `replica` applies
them, and `recovery` fetches what a worker has missed.

Frequent rounds matter more than a precise code. So a worker sends one bit for every value, or on a
slow link low-rank factors or only the largest values (`budget`).

A script that trains on all cores comes first. Its communicator gets a fifth of a core. With a large
model it takes less, down to 4 % of the training's threads, as long as each value is still sent
every other step.

If two workers differ about who is alive, the shares do not add up to 1 for a moment, but a is still
the same everywhere. If the checksums differ at the end, the merge averages the models in full.
"""
