# `.ci/run` for each change. Each week, all tests and the real programs, with the newest libraries.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  PIP_NO_CACHE_DIR: "1" # torch takes gigabytes, and the disk is small

# The tests need Debian's packages, and root for network namespaces. So they run in a container.
jobs:
  changed:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

  newest:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: CONSTRAINTS='' .ci/run all

  programs:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --init --shm-size 2g
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y dataset-fashion-mnist libgl1
      - run: make install CONSTRAINTS=
      - run: .venv/bin/python experiments/programs --newest
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: programs
          path: |
            experiments/programs/results
            runs/programs/**/log.txt
