"""Key hierarchy and ciphertexts: domain key generations, purpose keys, key tokens and blobs (formats.md)."""
