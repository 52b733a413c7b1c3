"""Exchanges the state of multi-Region keys over links (docs/internals/decisions/multi-region-keys.md)."""
