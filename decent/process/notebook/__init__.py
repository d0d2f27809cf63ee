"""Run a Jupyter notebook in the process of a worker, without a kernel."""
