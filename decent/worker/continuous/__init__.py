"""Continuous means: workers send their largest differences to a common model all the time."""
