"""Request handlers for custom key stores and their HSM clusters."""
