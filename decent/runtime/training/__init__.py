"""The training process: `Gossip`, and how it keeps the model in step with the communicator."""
