"""One function for each operation, grouped by subject."""
