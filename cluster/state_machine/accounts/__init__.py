"""Applies the commands for accounts' life cycle and the guardrail (docs/internals/decisions/accounts.md)."""
