"""The files that decent itself writes: their names, their records, and safe ways to write them."""
