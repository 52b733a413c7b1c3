"""The gate in front of all commands that affect custody (docs/internals/decisions/custody.md)."""
