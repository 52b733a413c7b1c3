"""Applies the commands on multi-Region keys (docs/internals/decisions/multi-region-keys.md)."""
