"""Connect a script's model to a real run: `Gossip`, and the code behind it in that process.

Training stays within eight steps of its communicator, for which a step waits at most 20 ms.
Otherwise steps of a millisecond would go without exchanges while the communicator waits for a core.
Unchanged scripts keep together by their parts instead.

On a GPU, copying the model at every step would stall training. So at the end of a step, training
only queues work for each group of parameters: fetch the peers' corrections, add them, and copy the
values to pinned host memory (docs/systems.md). While the GPU computes the next step, a thread
synchronises that copy with row 0. Corrections therefore reach the model one step later than on the
CPU. The thread never calls CUDA, which would break a CUDA graph that the script records. It watches
a flag that the GPU sets after the copy.

Low precision. Only the model is rounded. Row 0 is float32 and keeps the remainder, which is added
again at each synchronisation. So changes far smaller than the resolution of bfloat16 still arrive.

Several GPUs that train one worker have one communicator, in the first process of the group. At each
`gossip.step()` it sends the others one small message: add the corrections, or hand in your part of
the parameters. All processes add the same numbers in the same way, so copies stay equal to the bit.
A communicator for each process would need groups of equal size that divide the model alike, one
merge per process, and checkpoints that are consistent in two directions, and save nothing: the
traffic is the same.

`tests/runtime/test_training_scripts.py` has some sixty ways in which scripts write parameters
(docs/scripts.md), each with a peer that mixes before every single torch operation.
"""
