"""Train several networks of an ensemble in parallel, each as a run."""
