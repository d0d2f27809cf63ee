"""Train an unmodified script on several workers, so that it does the same job sooner.

Every worker makes every step of the script, on its part of that step's samples. So counters,
schedules, evaluations and checkpoints come as they do alone, and nobody has to know the plan.

Begin with `script`, which observes what the script does with torch. `training` follows its steps.

The others decide:

- `loaders.py`: which passes train: those whose batches a step has followed
- `losses/`: whether the loss compares samples, and whether each of its terms is a mean, a sum or a
  penalty on weights
- `sums/`: which variables of the script sum over samples, and have to be completed
- `own_steps.py`: when a script without an optimizer of torch has made a step
- `random_numbers.py`: which random numbers are common, and which a worker's own;
  `runtime/training_process/unseeded.py` adds the generators that have no seed
- `choice.py`: whether the accumulated batches, the samples of a batch, or nothing is divided
- `division.py`: when that changes; it drives the chooser of parts
- `limits.py`, `agreement.py`: which parts the script bears, and whether all workers do the same job
- `step_size.py`: the factors that give Adam and clipping the step size of the whole batch
- `overlap.py`: whether a step waits for the GPU, and whose time was measured if it does not
- `meetings.py`: when all workers take the common model, because the script tests or saves it, or
  constrains it first
- `restores.py`: when the script has replaced its weights, so that all go on from those
- `evaluation.py`: which results of an evaluation a worker takes from its peers
- `fast_forward/`: when a worker has no say, because the run is past its step
- `files.py`, `main_process.py`: what happens only once

The compiled names of the user's code are read for one purpose: a script that uses decent's `Gossip`
is left alone from its first line.

Each report to the peers has digests of one step's samples and generators, and its rate, so checking
them needs no waiting.

A loop cannot skip steps. A worker that joins, resumes or is far behind passes through the missed
steps without training, which is made cheap. That restores counters of any kind.
"""
