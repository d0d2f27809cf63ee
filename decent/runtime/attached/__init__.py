"""Train an unmodified script on several workers, so that it does the same job sooner.

Every worker makes every step of the script, on its part of that step's samples. So counters,
schedules, evaluations and checkpoints come as they do alone, and nobody has to know the plan.

Begin with `script`, which observes what the script does with torch. `training` follows its steps.
"""
