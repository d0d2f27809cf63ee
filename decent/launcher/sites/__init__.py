"""The launcher's checks of a run with `--private`: equal labels, and a batch at every site."""
