"""Parse and check what users type: numbers with units, TOML, deadlines and the names of code.

Nothing here knows the keys of a run, which are in `config`.
"""
