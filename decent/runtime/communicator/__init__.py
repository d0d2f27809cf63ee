"""The process that talks to peers, next to the training process. It imports no torch."""
