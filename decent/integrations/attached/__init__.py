"""Let the trainers of other libraries take part in a run, with no change in the script.

`runtime.process.attaching` calls these modules. The script plans its training as on one machine: it
sees loaders of the full length, and a single process. `training` divides that work.
"""
