"""Request handlers for accounts' life cycle and the guardrail."""
