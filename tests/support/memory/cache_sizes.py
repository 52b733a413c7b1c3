"""Measures the caches of the KMS node in this process."""

import gc
import importlib
import sys
from types import FunctionType, MethodType, ModuleType

CACHES = {
    "rows": ["RowCache._kept", "RowCache._shares", "RowCache._dependents"],
    "key names": ["NodeContext._resolutions"],
    "decisions": ["Authoriser._kept"],
    "principals and sessions": ["Authoriser._principals", "Authoriser._sessions", "NodeContext._unrevoked"],
    "SigV4": ["Verifier._keys", "Verifier._forms"],
    "log": ["LogStore._tail", "LogStore._links", "LogStore._terms"],
}


def _deep_size(roots: list[object], seen: set[int]) -> int:
    size = 0
    while roots:
        each = roots.pop()
        if id(each) in seen or issubclass(type(each), (type, ModuleType, FunctionType, MethodType)):
            continue
        seen.add(id(each))
        size += sys.getsizeof(each)
        roots += gc.get_referents(each)
        # The collector skips the fields of structs with `gc=False`, and a dictionary's keys if all are strings.
        roots += [getattr(each, name) for name in getattr(type(each), "__struct_fields__", ())]
        if isinstance(each, dict):
            roots += each
    return size


def cache_sizes() -> dict[str, int]:
    """Returns each cache's bytes, without OpenSSL's. An object that several caches share counts for the first."""
    gc.unfreeze()  # `get_objects` omits frozen objects.
    names = {field.split(".")[0] for fields in CACHES.values() for field in fields}
    owners = [each for each in gc.get_objects() if type(each).__name__ in names]
    sizes, seen = {"SQLite": importlib.import_module("apsw").memory_used()}, set()
    for cache, fields in CACHES.items():
        pairs = [field.split(".") for field in fields]
        roots = [getattr(each, field) for name, field in pairs for each in owners if type(each).__name__ == name]
        sizes[cache] = _deep_size(roots, seen)
    return sizes
