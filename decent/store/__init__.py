"""The arrays of a worker's exchanges, and their arithmetic, in torch on the model's device.

A worker queues jobs (`decent.worker.jobs`), and `ModelStore` runs them: in the training process of
a real run, or at once in a simulation. Only messages and small samples cross to the host, and no
job of a steady run reads a value from the device.

    store        runs the jobs, and groups those of neighbouring pieces
    parameters   reads and changes spans of a model's parameters
    reference    a model in integers: the common one, or the z of an edge
    updates      adds what messages decode to
    encoding     computes what messages are made of
    feedback     keeps unsent changes out of the parameters while drift is corrected
    workspace    scratch memory on one device, and copies to and from it
    placement    decides what fits on the device, and measures its speed
"""

from decent.store.parameters import Parameters
from decent.store.store import ModelStore

__all__ = ["ModelStore", "Parameters"]
