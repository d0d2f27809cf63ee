"""How the processes of a worker start and end."""
