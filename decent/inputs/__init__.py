"""Read what users write: numbers, TOML tables, and the names of code.

Graphs and schedules need these too, so they lie below `config`.
"""
