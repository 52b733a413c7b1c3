# Fails if a locked dependency has a known vulnerability, or can't be audited.
name: Dependency audit

on:
  schedule:
    - cron: "29 5 * * *"
  push:
    branches: [main]
    paths: ["**.lock", .github/workflows/audit.yml]
  pull_request:
    paths: ["**.lock", .github/workflows/audit.yml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    strategy:
      fail-fast: false # A finding in a development tool must not hide one in a server's library.
      matrix:
        lock: [runtime.lock, deploy/extras.lock, deploy/release.lock, requirements.lock]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install 'pip-audit==2.*'
      - run: pip-audit --strict --require-hashes --disable-pip --requirement ${{ matrix.lock }}
