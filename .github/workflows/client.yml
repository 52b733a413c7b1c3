# Runs the client's tests on the other systems that pyproject.toml lists, with fake nodes, and `dev` on macOS.
name: Client

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  AWS_EC2_METADATA_DISABLED: "true"

jobs:
  client:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    steps:
      - name: Keep the checkout's symbolic links and line endings
        run: |
          git config --global core.symlinks true
          git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The lock file was resolved on Linux. With its hashes, pip would refuse a dependency that only this system has.
      - name: Install the package and the test tools, in the locked versions
        run: |
          grep -oE '^[a-z0-9._-]+==[^ ]+' requirements.lock > constraints.txt
          python -m pip install --constraint constraints.txt . aws-encryption-sdk hypothesis pytest pytest-timeout pytest-trio
          rm -r keycluster # Otherwise the tests import the checkout instead of the installed package.
      - run: keycluster --version
      - name: Run the tests that need no server code
        id: tests
        run: python -m pytest --no-skips tests/client --ignore tests/client/hsm

  laptop:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make demo
      - name: Run the README's quick start and the pytest fixtures
        run: .venv/bin/python -m pytest --no-skips --tier slow tests/region/dev/test_laptop.py
