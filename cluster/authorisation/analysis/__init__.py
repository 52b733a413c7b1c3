"""Finds out who can use a key. `candidates.py` lists the principals, and `bounds.py` decides for each of them."""
