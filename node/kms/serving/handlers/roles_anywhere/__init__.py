"""Request handlers for IAM Roles Anywhere."""
