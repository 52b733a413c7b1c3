name: GCC
description: Installs micromamba, and with it the GCC that the tests' C programs need. No runner or Debian release has it.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - shell: bash
      run: |
        micromamba create --yes --prefix "$RUNNER_TEMP/gcc" --override-channels --channel conda-forge gcc=16
        for name in cc gcc; do ln --symbolic --force "$RUNNER_TEMP/gcc/bin/gcc" "/usr/local/bin/$name"; done
