# Builds and attests the files of a release, and attaches them to a draft. It publishes to no index or registry.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        id: version
        run: |
          version=$(python3 -c 'import sys, tomllib; print(tomllib.load(sys.stdin.buffer)["project"]["version"])' < pyproject.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but pyproject.toml has version $version"
            exit 1
          fi
          echo "version=$version" >> "$GITHUB_OUTPUT"

  packages:
    needs: version
    # Each machine builds both architectures, and the draft is refused if the two builds differ.
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    container: python:3.15-trixie
    env:
      DEBIAN_FRONTEND: noninteractive
      LANG: C.UTF-8
    steps:
      - name: Install the build tools
        run: |
          apt-get update
          apt-get install --yes ca-certificates git make
          git config --system --add safe.directory "$GITHUB_WORKSPACE" # The runner's user owns it.
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v5
        with:
          version: v4.2.0
      - run: make release
      - name: Check that the package installs and starts
        run: |
          apt-get install --yes ./dist/release/*_${{ matrix.architecture }}.deb
          keycluster --version
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.architecture }}
          path: dist/release/
          if-no-files-found: error

  image:
    needs: version
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      IMAGE: keycluster:${{ needs.version.outputs.version }}
      ARCHIVE: keycluster-${{ needs.version.outputs.version }}-image-${{ matrix.architecture }}.tar.gz
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the image
        run: docker build --file deploy/Containerfile --build-arg "KEYCLUSTER_COMMIT=$GITHUB_SHA" --tag "$IMAGE" .
      - name: Check that the image starts and names its commit
        run: docker run --rm --network none "$IMAGE" --version | grep "${GITHUB_SHA:0:7}"
      - name: Save the image
        run: |
          mkdir --parents dist/image
          cd dist/image
          docker save "$IMAGE" | gzip --no-name > "$ARCHIVE"
          sha256sum "$ARCHIVE" > SHA256SUMS
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ matrix.architecture }}
          path: dist/image/
          if-no-files-found: error

  # Only the following jobs may sign and write, so they run no code from the checkout or its dependencies.
  draft:
    needs: [version, packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      attestations: write
      contents: write # For the draft.
      id-token: write # For the signing certificate.
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: builds
      - name: Merge the builds
        id: merge
        run: |
          mkdir release
          for build in builds/*; do
            (cd "$build" && sha256sum --check --strict SHA256SUMS)
            while read -r _ name; do
              if [ -e "release/$name" ] && ! cmp "release/$name" "$build/$name"; then
                echo "::error::$name differs between the architectures, so its build isn't reproducible"
                exit 1
              fi
              cp "$build/$name" release/
            done < "$build/SHA256SUMS"
          done
          LC_ALL=C sort --unique --key 2 builds/*/SHA256SUMS > release/SHA256SUMS
      - name: Attest the build provenance of all files
        uses: actions/attest@v4
        with:
          subject-path: release/*
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" release/* --repo "$GITHUB_REPOSITORY" --draft --verify-tag \
            --title "Keycluster ${GITHUB_REF_NAME#v}" --notes "Built from commit $GITHUB_SHA."

  sboms:
    needs: [version, draft]
    strategy:
      matrix:
        architecture: [amd64, arm64]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      attestations: write
      contents: read
      id-token: write
    env:
      TARBALL: keycluster-${{ needs.version.outputs.version }}-linux-${{ matrix.architecture }}.tar.xz
      PACKAGE: keycluster_${{ needs.version.outputs.version }}-1_${{ matrix.architecture }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages-${{ matrix.architecture }}
      - name: Attest the SBOM of the package and the tarball
        uses: actions/attest@v4
        with:
          subject-path: |
            ${{ env.PACKAGE }}.deb
            ${{ env.TARBALL }}
          sbom-path: ${{ env.PACKAGE }}.cdx.json
