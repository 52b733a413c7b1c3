"""Injects a schedule of faults into a region. `nemesis.py` controls their timing, and the other modules implement the
kinds."""
