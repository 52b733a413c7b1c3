"""Request handlers for users, roles, groups, their policies and their sessions."""
