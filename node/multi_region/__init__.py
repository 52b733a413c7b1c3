"""Exchanges the state of multi-Region keys over links (docs/decisions/multi-region-keys.md)."""
