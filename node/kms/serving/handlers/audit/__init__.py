"""Request handlers for the audit trail."""
