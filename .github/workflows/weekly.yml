# Finds breakage that no change of ours causes: new versions of third-party programs, Python and dependencies.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

env:
  AWS_EC2_METADATA_DISABLED: "true"

jobs:
  integrations:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The tests are written for Debian's packages. Some create namespaces and cgroups, as root.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --shm-size 2g --volume /tmp # The machines' overlay file systems can't be on another.
    env:
      DEBIAN_FRONTEND: noninteractive
      LANG: C.UTF-8
    defaults:
      run:
        shell: bash
    steps:
      - name: Install the build tools
        run: |
          apt-get update
          apt-get install --yes build-essential bzip2 ca-certificates curl git iproute2 procps python3
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests run earlier releases, which they take from the history.
          persist-credentials: false
      - name: Install the Debian packages that tests/integrations/README.md lists
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE" # The runner's user owns it.
          grep '^apt-get install ' tests/integrations/README.md | cut -d ' ' -f 3- | xargs apt-get install --yes
      - name: Build pkcs11test
        run: |
          git clone https://github.com/google/pkcs11test /opt/pkcs11test
          git -C /opt/pkcs11test checkout 2cbe462c62bacf537b9a9a427a1c053d8c2e4760
          make -C /opt/pkcs11test --jobs 4
          install /opt/pkcs11test/pkcs11test /usr/local/bin
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: ./.github/actions/gcc
      - run: make softhsm test-integrations TEST_OPTIONS=--no-skips

  newest:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.x"
          check-latest: true
      - name: Install the newest dependencies
        run: |
          python -m venv .venv
          .venv/bin/python -m pip install --upgrade --upgrade-strategy eager --editable '.[dev]'
          .venv/bin/python -m pip list
          touch .venv/.installed # Otherwise make installs the locked versions.
      - uses: ./.github/actions/gcc
      - run: make softhsm test
