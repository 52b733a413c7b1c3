"""Offline tools that search and verify a delivered audit trail. A running node imports none of them."""
