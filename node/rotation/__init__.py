"""Rotates the region's own keys: domain key generations, authorities and certificates (docs/rotation.md).

The leader proposes each step (`rotator.py`). Every node follows by itself, from its applied state (`domain_keys.py`,
`certificates.py`).
"""
