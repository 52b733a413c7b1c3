"""Applies the commands for the audit trail."""
