"""Signed digests of the audit trail. Nodes announce the files that they deliver, and the leader signs lists of them."""
