"""Measure a script's loss, so that its parts together have the gradient of the whole batch.

`tracker` sees each backward pass, and `terms` splits its loss. `coupling` measures whether samples
depend on each other, and `scale` how their weight changes with their number. `history` keeps what
that has shown for a term, until the term changes. `empty` deals with parts without labels.

A step cannot be repeated, so the loss is measured on the script's own graph, before its backward
pass. The gradient of one of its values shows whether samples are compared. The weight of such a
value, on the first whole batch and on a part, shows a sum or a mean, whatever the data. A term
whose tensors have the same shapes on both is a penalty, and only follows the number by which the
script multiplies it.

Every step reads the last operations of each term, and their constant factors. A term with other
operations, or with a factor that jumps, is measured again, for which the next batch is whole. If a
term stays unclear, the other terms decide: next to any, batches stay whole, because a wrong guess
would change their balance. Alone, it only changes the length of a step, so decent guesses and says
so.
"""
