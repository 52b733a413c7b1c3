"""Planted bugs (mutation testing), which show the mistakes that the simulators and their checkers can catch.

Each bug is a plausible mistake in the product's protocol code, kept as a patch (`<name>.patch`). The patch is applied
to a copy of the package, and the simulator runs seeds on that copy until a checker that the patch names reports a
finding, or the bug's seed limit is reached. A seed counts only if it passes without the patch.

- `bugs`: parses the patches and their headers.
- `copies`: copies the package and applies a patch.
- `seeds`: runs consecutive seeds within a copy.
- `hunt`: searches for one bug and formats the result.

    python -m keycluster.simulations.planted [--only NAME] [--shard 3/12] [--seeds-max N] [--jobs N] [--json]

To add a bug, add a patch: the `git diff` of the change, under a header like the others.
"""
