"""Commands that manage and use keys."""
