"""What one machine of a run on several machines decides, without input and output.

Nothing here reads a clock, a file or a socket. `launcher.driver` passes in time and messages, and
carries out the actions that come back. Tests do the same in virtual time. Begin with `decisions`.
"""
