"""Applies the commands on multi-Region keys (docs/decisions/multi-region-keys.md)."""
