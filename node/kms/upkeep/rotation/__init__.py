"""Rotates the region's own keys: domain key generations, CAs and certificates (docs/operate/rotation.md).

The leader proposes each step (`rotator.py`). Every node follows independently, based on its applied state
(`domain_keys.py`, `certificates.py`).
"""
