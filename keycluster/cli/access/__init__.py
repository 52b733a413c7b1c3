"""Commands for accounts, IAM, grants and services."""
