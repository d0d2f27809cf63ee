"""The exchange between two workers: its protocol, the mixing of values, and the codecs."""
