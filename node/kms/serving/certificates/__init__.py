"""Reads and verifies the certificates and CRLs of IAM Roles Anywhere, with `cryptography`."""
