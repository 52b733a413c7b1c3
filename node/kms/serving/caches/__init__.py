"""Per-process caches of keys, credentials, grants and policy decisions."""
