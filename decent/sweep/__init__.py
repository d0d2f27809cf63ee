"""Sweeps: simulate methods × cases × seeds, each method with the best point of a grid.

`file` reads a sweep's file, `trials` identifies and carries out one run, `pool` has the processes,
and `tuning` decides what runs. A sweep's folder contains

    sweep.json     what was chosen, and which runs are reported
    runs/ID/       an ordinary run folder; finished.json marks it as complete
"""
