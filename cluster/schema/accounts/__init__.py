"""Accounts' life cycle and the region's guardrail. docs/internals/decisions/accounts.md has the rules A1 to A10."""
