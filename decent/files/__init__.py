"""The files that decent reads and writes: their names, records, digests and encodings."""
