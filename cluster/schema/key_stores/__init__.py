"""The rows, commands and operations for custom key stores and their HSM clusters."""
