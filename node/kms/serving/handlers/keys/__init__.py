"""Request handlers for KMS keys, with their aliases, tags, policies and grants."""
