"""Invariants inside simulated nodes, regardless of the responses that clients see. `state_checks.py` calls the other
modules."""
