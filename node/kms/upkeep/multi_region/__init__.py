"""Exchanges the state of multi-Region keys between regions (docs/internals/decisions/multi-region-keys.md)."""
