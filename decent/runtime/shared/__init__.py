"""Code that the training process and its communicator both use. It imports no torch."""
