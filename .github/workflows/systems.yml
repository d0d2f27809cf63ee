# The tests that say something about an operating system, on the three real ones.
# The complete suite needs Linux: see ci.yml.
name: systems

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, windows-latest, macos-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
      - run: python -m pip install "pip>=25.1"
      - run: python -m pip install -c constraints.txt -e . --group dev
      - run: python -m pytest --long tests/system
