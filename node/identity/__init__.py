"""Certificates, domain keys, access keys and the recovery key."""
