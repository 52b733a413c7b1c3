"""Applies the commands for custom key stores and their HSM clusters."""
