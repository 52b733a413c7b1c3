"""The request path, from a client's connection to a handler. `cluster/schema/operations.py` lists the operations.

api/               both APIs: listeners, login, signatures, limits and dispatch
registry.py        maps each operation to its function in `handlers/`
framework/         gives a handler its context, and checks the caller's permissions
caches/            decoded keys, credentials, grants and policy decisions
key_stores/        sends requests to the HSMs of custom key stores
issuers/           verifies identity tokens
policy_narrowing/  intersects two policies, for the replay after a restore
"""
