"""The two APIs through which clients reach a node: `native.py` (msgpack frames on TLS) and `aws.py` (HTTP, SigV4)."""

from importlib.util import find_spec
from typing import Final

IS_COMPILED: Final = find_spec("keycluster.request_path__mypyc") is not None
"""Whether the compiled wheel is installed (docs/internals/decisions/compiled-wheel.md)."""
