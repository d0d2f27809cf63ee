"""Connect a script's model to a real run: `Gossip`, and the code behind it in that process.

Training stays within eight steps of its communicator, for which a step waits at most 20 ms.
Otherwise steps of a millisecond would go without exchanges while the communicator waits for a core.
Unchanged scripts keep together by their parts instead.

Several GPUs that train one worker have one communicator, in the first process of the group. At each
`gossip.step()` it broadcasts the parameters that its jobs have changed, so copies stay equal to the
bit. Sharded parameters are gathered for each job.
A communicator for each process would need groups of equal size that divide the model alike, one
merge per process, and checkpoints that are consistent in two directions, and save nothing: the
traffic is the same.

`tests/runtime/test_training_scripts.py` has some sixty ways in which scripts write parameters
(docs/scripts.md), each with a peer that mixes before every single torch operation.
"""
