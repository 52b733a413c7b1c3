"""Applies the commands of IAM Roles Anywhere. Nothing here parses X.509: the proposer has done that."""
