"""Chaos testing: inject seeded random faults into a real run, and check that it survives.

`faults` plans what goes wrong at which step. `injector` hears of each step (`steps`) and does it to
processes, to messages (`faulty_link`), and to a worker's updates (`task`). `run` does all of this,
and `verdict` says whether the run has survived.
"""
