"""Real runs on a real GPU, which all workers share: `make test-gpu`.

Without a GPU they are skipped. `ON_CPU=1` runs them on the processor, to try the tests themselves.
"""
