"""Injects a schedule of faults into a group of replicas. `nemesis.py` controls their timing."""
