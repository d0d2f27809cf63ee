"""Keep what a script sums over a pass at the figure of the whole pass.

A loop that adds up its correct answers sees only a part of each batch. It may divide by the length
of its data, by a constant or by a count of its own, and only the whole sum makes all of these
right. So after each part, decent scales what was added to the size of the whole batch.

Sums begin at 0, so only such variables are watched. `variables` reads them, `gains` tells which
grow with the samples, and `passes` completes those. If that stays unclear, or if they are lists or
arrays, the batches have to be whole.
"""
