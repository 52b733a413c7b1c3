"""The rate limits on the use of accounts' keys, and the busiest accounts (docs/internals/decisions/rate-limits.md)."""
