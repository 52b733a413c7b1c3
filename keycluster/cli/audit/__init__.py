"""Commands that search and verify the audit trail, and report usage."""
