# Runs the slow and the nightly tests, which take too long for every change.
# A third job searches with fresh seeds and for planted bugs.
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
  slow:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests run earlier releases, which they take from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: requirements.lock
      - uses: ./.github/actions/gcc
      - run: make test-slow TEST_OPTIONS=--no-skips

  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The runbook's tests create namespaces and cgroups as root, and copy this Python to Debian 12 systems.
    # Earlier releases run on Debian's own Python.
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
      - name: Install the tools that the tests use
        run: |
          apt-get update
          apt-get install --yes build-essential ca-certificates curl git gnupg iproute2 jq maven \
            bzip2 debootstrap haproxy openssl procps python3 systemd
          git config --system --add safe.directory "$GITHUB_WORKSPACE" # The runner's user owns it.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests run earlier releases, which they take from the history.
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: tests/region/clients/sdks/*/go.sum
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - name: Install the current Maven with Debian's
        run: |
          mvn --quiet dependency:copy -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory=/opt
          tar --extract --directory /opt --file /opt/apache-maven-3.10.3-bin.tar.gz
          echo /opt/apache-maven-3.10.3/bin >> "$GITHUB_PATH"
      - uses: ./.github/actions/gcc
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
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: requirements.lock
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: ./.github/actions/gcc
      - run: make search
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: simulation-failures
          path: simulation-failures/
          if-no-files-found: ignore
