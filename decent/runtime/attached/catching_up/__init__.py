"""Bring a script to the run's step, after its worker has joined, returned or resumed.

`stages` decides how far it has to go, `repeats` makes the steps until then cheap, and `handover`
has the states that it takes from a peer at the end.
"""
