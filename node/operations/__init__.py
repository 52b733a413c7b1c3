"""Runs operations, for both APIs. `cluster/schema/operations.py` is the catalogue of operations.

`registry.py` maps each operation to its function in `handlers/`. `framework/` gives a handler its context and checks
the caller's permissions. `caches/` holds decoded keys, credentials, grants and policy decisions.
"""
