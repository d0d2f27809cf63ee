"""Run the communicator's jobs on the script's model (see `decent.worker.jobs`).

runner      takes the jobs, and chooses the moment to run them
courier     passes their results on when they have come from the device
model       the model as the store sees it, also while the script has the common one
learnable   what a script may not do to its parameters
"""
