"""Decide which part of each step the workers of an unmodified script take.

Begin with `chooser`. It gets times and reports, and returns parts; `runtime.attached` drives it.
"""
