"""The rows, commands and operations for the audit trail."""
