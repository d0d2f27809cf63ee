"""Divide the steps of one training among the workers. Begin with `split`."""
