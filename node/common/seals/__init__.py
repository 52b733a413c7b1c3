"""Seals: they encrypt the file with a node's own secrets under a key file, passphrase, command, token or KMS key."""
