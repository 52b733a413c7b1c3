"""A node's data directory, the daily work on its databases, and the retention of audit records on a disk."""
