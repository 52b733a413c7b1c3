"""The recovery from a theft. docs/internals/decisions/thefts.md has the rules T1 to T9, which the code cites."""
