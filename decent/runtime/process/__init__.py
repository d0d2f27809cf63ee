"""Start and end the processes of a worker."""
