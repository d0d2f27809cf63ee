"""Decide which part of each step the workers of an unmodified script take.

Begin with `chooser`. It gets times and reports, and returns parts; `user_scripts` drives it.

It has no clock or torch, so generated machines can test it. Each worker fits `fixed + varying ×
share` to its own steps, and measures what a new size costs it (`times`). A few steps on whole
batches show the fixed cost and the `speedup`. Sizes change only if the gain over the steps to come
exceeds the cost (`planner`).

Unlike in other runs, a worker waits for a slower peer, as long as that peer advances at its
announced pace. Otherwise the peer's samples would be lost. If the batch does not fit in memory
without that peer, it is waited for until it counts as dead. A script cannot repeat a step that has
failed on its part. So its worker writes a checkpoint, and starts again with narrower limits.

That also holds if the script would catch a lack of memory, except before its first step. There it
may lower its batch size as it does alone. Workers tell their size when they connect, and one that
has tried and left a peer's size starts again with a part of it. A card that spills into host memory
needs no restart. Its limit is only a preference, which rises if the others lack room.
"""
