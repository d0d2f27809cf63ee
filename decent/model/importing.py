"""Import torch for a command that needs it."""

from decent.system.signals import ctrl_c_deferred


def import_torch() -> None:
    """Import torch while Ctrl-C waits: its compiled code aborts the process at an interrupt."""
    with ctrl_c_deferred():
        import torch  # noqa: F401
