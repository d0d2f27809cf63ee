"""Runs that people join by an invitation: `decent launch --invite` and `decent join`.

No machine of such a run is special once it has begun. `invited` connects each one. `newcomer` lets
a machine join with only the token.
"""
