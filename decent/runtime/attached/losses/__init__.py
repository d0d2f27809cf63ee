"""Measure a script's loss, so that its parts together have the gradient of the whole batch.

`tracker` sees each backward pass. `coupling` measures whether samples depend on each other, and
`scale` how their weight changes with their number.
"""
