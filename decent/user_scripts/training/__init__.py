"""One training of a script, from its first step to the merge. Begin with `steps`."""
