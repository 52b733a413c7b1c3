"""The rows, commands and operations of IAM Roles Anywhere, with which machines log in by certificate."""
