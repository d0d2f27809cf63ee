"""What the terminal shows of a user's script: its output, its progress bars and its files."""
