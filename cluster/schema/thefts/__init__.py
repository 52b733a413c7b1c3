"""The recovery from a theft. docs/internals/decisions/thefts.md has the rules T1 to T10, which the code cites."""
