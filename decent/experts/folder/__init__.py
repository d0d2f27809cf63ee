"""Create, read and check an ensemble's folder."""
