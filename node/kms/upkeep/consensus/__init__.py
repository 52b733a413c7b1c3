"""Runs consensus for one member. The node's APIs and operations depend only on `interface.py`."""
