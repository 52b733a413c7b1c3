"""Applies the commands for the recovery from a theft (docs/internals/decisions/thefts.md)."""
