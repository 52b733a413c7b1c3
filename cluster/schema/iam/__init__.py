"""The rows, commands and operations for users, roles, groups, their policies and their sessions."""
