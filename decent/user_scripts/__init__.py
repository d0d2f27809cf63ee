"""Train an unmodified script on several workers, so that it does the same job sooner.

Every worker makes every step of the script, on its part of that step's samples. So counters,
schedules, evaluations and checkpoints come as they do alone, and nobody has to know the plan.

Begin with `script.py`, which observes what the script does with torch. `lifecycle.py` begins and
ends its trainings, and `training/` follows the steps of one. The others decide:

- `loaders/`: which passes train: those whose batches a step has followed
- `losses/`: whether the loss compares samples, and whether each of its terms is a mean, a sum or a
  penalty on weights
- `sums/`: which variables of the script sum over samples, and have to be completed
- `own_steps.py`: when a script without an optimizer of torch has made a step
- `random_numbers.py`: which random numbers are common, and which a worker's own
- `choice.py`, `division/`: whether the accumulated batches, the samples of a batch, or nothing is
  divided, and when that changes
- `limits.py`, `agreement.py`: which parts the script bears, and whether all workers do the same job
- `step_size.py`: the factors that give Adam and clipping the step size of the whole batch
- `meetings.py`: how all workers take the common model when the script tests or saves it
- `evaluation.py`: which results of an evaluation a worker takes from its peers
- `fast_forward/`: when a worker has no say, because the run is past its step
- `files.py`, `main_process.py`: what happens only once
"""
