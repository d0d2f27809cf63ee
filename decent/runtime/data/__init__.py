"""Which samples a worker reads, and where it is in them."""
