"""The node's own secrets (its seal, private keys and certificates), access keys, and identity token verification."""
