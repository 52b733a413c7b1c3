"""The daily work on a node's databases, and the retention of audit records on a disk."""
