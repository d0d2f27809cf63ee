"""Tools that measure decent: `bench`, `reproduce` and `testbed`. They are not in the wheel."""
