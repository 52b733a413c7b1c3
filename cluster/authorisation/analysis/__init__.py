"""Finds out who can use a key or role. `candidates.py` lists the principals, and `bounds.py` decides for each."""
