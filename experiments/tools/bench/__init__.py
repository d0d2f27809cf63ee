"""The benchmarks of `python -m experiments bench`, one in each module."""
