"""The two APIs through which clients reach a node: `native.py` (msgpack frames on TLS) and `aws.py` (HTTP, SigV4)."""
