# Runs the tests that take too long for every change. Another job searches with fresh seeds and for planted bugs.
name: Nightly

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

env:
  AWS_EC2_METADATA_DISABLED: "true"

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The runbook's tests create namespaces and cgroups as root, and install Keycluster with the system's Python.
    container:
      image: debian:12
      options: --privileged --init --shm-size 2g --volume /tmp # The machines' overlay file systems can't be on another.
    env:
      DEBIAN_FRONTEND: noninteractive
      LANG: C.UTF-8
    defaults:
      run:
        shell: bash
    steps:
      - name: Install the tools that the tests use
        run: |
          apt-get update
          apt-get install --yes build-essential ca-certificates curl default-jdk-headless git gnupg iproute2 jq maven \
            bzip2 debootstrap haproxy libfaketime openssl procps python3-dev python3-venv systemd
          git config --system --add safe.directory "$GITHUB_WORKSPACE" # The runner's user owns it.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests run earlier releases, which they take from the history.
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache-dependency-path: tests/region/sdks/*/go.sum
      - uses: actions/setup-node@v6
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: make test-nightly

  search:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: requirements.lock
      - uses: actions/setup-node@v6
        with:
          node-version: 20
      - run: make search
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: simulation-failures
          path: simulation-failures/
          if-no-files-found: ignore
