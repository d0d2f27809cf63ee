"""Show a script's output and progress bars, and list the files that it has written."""
