"""Measure a script's loss, so that its parts together have the gradient of the whole batch.

`tracker` sees each backward pass, and `terms` splits its loss. `coupling` measures whether samples
depend on each other, and `scale` how their weight changes with their number. `history` keeps what
that has shown for a term, until the term changes. `empty` deals with parts without labels.
"""
