"""Commands and flags of earlier releases, which keep working."""
