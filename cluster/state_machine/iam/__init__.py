"""Applies the commands for users, roles, groups, their policies and their sessions."""
