"""Show a script's output and progress bars, the files that it has written, and what a run lost."""
