"""The state machine of one launcher in a run on several machines. It does no I/O.

Nothing here reads a clock, a file or a socket. `launcher.driver` passes in time and messages, and
carries out the actions that come back. Tests do the same in virtual time. Begin with `decisions`.
"""
