"""Bring a script to the run's step, after its worker has joined, returned or resumed.

- `stages.py`: how far it has to go
- `repeats.py`: makes the steps until then cheap
- `past.py`: gives it the numbers that the script has read in those steps
- `replay.py`: when those are recorded, and when they are replayed
- `handover.py`, `held_tensors.py`: the states that it takes from a peer or a checkpoint at the end
- `writes.py`: which of its files are real meanwhile
- `saved_models.py`: fetches the models that were saved without it, such as the best one
- `transfers.py`: how states and files travel
- `earlier.py`: the script's trainings before the one that it resumes
"""
