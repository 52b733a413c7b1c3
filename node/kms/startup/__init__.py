"""The conditions for a node's next start. `checks.py` has the list."""
