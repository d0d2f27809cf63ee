"""Code that the training process and its communicator both use. It imports no torch.

The communicator adds the peers' changes to row 0 of the shared state, chunk by chunk, while the
script computes. `training_process.model_sync` says how and when training takes them over.

The communicator asks for the latest values before a planned exchange, mean or outer step. If a peer
asks for a chunk that lacks more than one local step, the answer waits for the end of the running
step. It does not wait longer: while a script evaluates, peers get the values of the last copy. That
is valid, because both ends of an exchange use the same difference. Before a merge or a checkpoint,
everything is synchronised.
"""
