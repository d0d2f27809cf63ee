"""The tasks that come with decent. `decent.learning.task` says what a task is."""
