"""The rows, commands and operations for KMS keys, with their aliases, tags, policies and grants."""
